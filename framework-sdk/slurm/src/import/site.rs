//! The state that the translators share, and the settings of the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use mete_jobs::limits::MAX_JOBS;
use mete_model::policy::{Key, Measure, Policy, Rules, Scope, ScopeKind, Value};
use mete_model::quota::CountedName;

use super::quota::Quota;
use super::setting::{Record, Section, Setting};
use super::{limits, values};

/// What `AccountingStorageEnforce` switches on.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Enforce {
    pub(super) associations: bool,
    pub(super) limits: bool,
    pub(super) qos: bool,
    /// A job starts only if its budgets cover its time limit.
    pub(super) safe: bool,
}

/// A site's records, and their translation so far.
#[derive(Debug)]
pub(super) struct Site<'a> {
    pub(super) records: &'a [Record],
    /// The global settings of `slurm.conf`.
    pub(super) conf: &'a Record,
    pub(super) enforce: Enforce,
    pub(super) has_accounts: bool,
    pub(super) has_qos: bool,
    pub(super) policy: Policy,
    pub(super) quota: Quota,
    /// The role of each account.
    pub(super) roles: BTreeMap<String, String>,
    /// What the report says beyond single keys.
    pub(super) remarks: Vec<String>,
    /// The QOS that are named but not defined.
    undefined_qos: BTreeSet<String>,
}

impl<'a> Site<'a> {
    /// The first record has the global settings.
    pub(super) fn new(records: &'a [Record], has_qos_list: bool) -> Self {
        let has = |sections: &[Section]| records.iter().any(|it| sections.contains(&it.section));
        let mut site = Self {
            records,
            conf: &records[0],
            enforce: Enforce::default(),
            has_accounts: has(&[
                Section::Cluster,
                Section::Parent,
                Section::Account,
                Section::User,
            ]),
            has_qos: has_qos_list || has(&[Section::Qos]),
            policy: Policy::default(),
            quota: Quota::default(),
            roles: BTreeMap::new(),
            remarks: Vec::new(),
            undefined_qos: BTreeSet::new(),
        };
        site.cluster().set(Key::UsersExtendTime, Value::Flag(false));
        site.read_enforce();
        site.read_admission();
        site.read_licences();
        site.read_job_defaults();
        site
    }

    pub(super) fn of(&self, section: Section) -> impl Iterator<Item = &'a Record> + use<'a> {
        self.records.iter().filter(move |it| it.section == section)
    }

    pub(super) fn cluster(&mut self) -> &mut Rules {
        self.policy.table(Scope::CLUSTER)
    }

    /// Makes sure that a QOS, which `setting` names, has a table.
    pub(super) fn require_qos(&mut self, name: &str, setting: &Setting) {
        if self.policy.get(ScopeKind::Qos, name).is_none() {
            self.policy.table(Scope::new(ScopeKind::Qos, name));
            self.undefined_qos.insert(name.to_owned());
        }
        if self.undefined_qos.contains(name) {
            setting.approximated_for("--qos does not give the limits of", name);
        }
    }

    fn read_enforce(&mut self) {
        let Some(setting) = self.conf.take("AccountingStorageEnforce") else {
            return;
        };
        for word in setting.words() {
            match word.as_str() {
                "0" | "no" | "none" | "nojobs" | "nosteps" => continue,
                "1" | "associations" | "association" => {}
                "2" | "limits" | "safe" => self.enforce.limits = true,
                "qos" => self.enforce.qos = true,
                "all" => (self.enforce.limits, self.enforce.qos) = (true, true),
                "wckeys" => {}
                _ => setting.reject("expected associations, limits, qos, safe, wckeys or all"),
            }
            if matches!(word.as_str(), "wckeys" | "all") {
                setting.approximated("mete requires no wckey");
            }
            self.enforce.safe |= matches!(word.as_str(), "safe" | "all");
            self.enforce.associations = true;
        }
        if self.has_qos && !self.enforce.qos {
            setting.approximated("a job with an unknown QOS is refused, even without qos here");
        }
        if self.enforce.associations && !self.has_accounts {
            setting
                .not_carried("without --accounts, anyone may submit and accounts have no limits");
        }
        if (self.enforce.limits || self.enforce.qos) && !self.has_qos {
            setting.approximated("without --qos, the QOS have no limits");
        }
    }

    fn read_admission(&mut self) {
        if let Some(setting) = self.conf.take("EnforcePartLimits") {
            if setting.is("ALL") {
                self.cluster()
                    .set(Key::RequireAllPartitions, Value::Flag(true));
            } else if !setting.is("ANY") && setting.parse(values::flag) == Some(false) {
                setting.approximated("a job beyond its partition's limits is refused, not queued");
            }
        } else {
            let remark = "EnforcePartLimits is not set, but a job beyond its partition's limits is refused, not queued.";
            self.remarks.push(remark.to_owned());
        }
        if let Some(setting) = self.conf.take("MaxArraySize")
            && let Some(Some(size)) = setting.parse(values::count)
        {
            if size == 0 {
                setting.approximated("an array with only the index 0 is allowed");
            }
            let index = i32::try_from(size.saturating_sub(1)).unwrap_or(i32::MAX);
            self.cluster().set(Key::MaxArrayIndex, Value::Number(index));
        }
        if let Some(setting) = self.conf.take("MaxJobCount")
            && let Some(Some(jobs)) = setting.parse(values::count)
        {
            if jobs > MAX_JOBS as u64 {
                setting.approximated(format!(
                    "also raise the batch framework's queue.max_jobs, which is {MAX_JOBS} by default"
                ));
            }
            limits::write(self.cluster(), &(Key::Cap, Some(Measure::Queued)), jobs);
        }
    }

    fn read_job_defaults(&mut self) {
        if let Some(setting) = self.conf.take("ClusterName").filter(|it| !it.is("")) {
            self.cluster()
                .set(Key::Name, Value::Name(setting.value.to_lowercase()));
        }
        for (name, key, default) in [
            ("JobRequeue", Key::Requeue, true),
            ("JobFileAppend", Key::AppendOutput, false),
            ("KillOnBadExit", Key::KillOnBadExit, false),
        ] {
            if self.conf.parse(name, values::flag) == Some(!default) {
                self.cluster().set(key, Value::Flag(!default));
            }
        }
    }

    /// Whether `PriorityFlags` has a flag, which is given in lower case.
    pub(super) fn has_priority_flag(&self, flag: &str) -> bool {
        self.conf
            .peek("PriorityFlags")
            .is_some_and(|it| it.words().contains(flag))
    }

    fn read_licences(&mut self) {
        let Some(setting) = self.conf.take("Licenses") else {
            return;
        };
        for item in setting.items().flat_map(|it| it.split(';')) {
            let (name, count) = item.split_once([':', '*']).unwrap_or((item, "1"));
            match (CountedName::new(name), count.parse::<u32>()) {
                (_, Err(_)) => setting.reject(format!("expected NAME:COUNT, not '{item}'")),
                (Err(fault), _) => setting.approximated(format!("{name} is left out: {fault}")),
                (Ok(_), Ok(count)) => {
                    *self.quota.licences.entry(name.to_owned()).or_default() += u64::from(count);
                }
            }
        }
    }
}
