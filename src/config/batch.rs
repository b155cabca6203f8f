//! The batch framework's settings.

use std::path::PathBuf;
use std::time::Duration;

use mete_batch::queue::{Limits, LostNodes};
use mete_batch::{Database, HookSettings, MailSettings, RoleSettings, SlurmSettings, is_address};
use mete_client::security::wire::MemberKind;
use mete_client::security::{Credentials, default_home};
use mete_model::partition::{LEAST_SILENCE, MOST_PATIENCE};

use super::common::{FAILOVER_TIMEOUT_RANGE, faults_of};
use super::kinds::{COUNT_USIZE, DURATION, Kind, LISTENER, PROGRAM, ROLE, TEXT, TIME};
use super::{Daemon, common};

/// Whether jobs on a lost node fail.
const LOST_NODE_ACTION: Kind<bool> = Kind {
    read: |text| match text {
        "requeue" => Ok(false),
        "fail" => Ok(true),
        _ => Err("expected requeue or fail".to_owned()),
    },
    show: |fail| if *fail { "fail" } else { "requeue" }.to_owned(),
};

const DATABASE: Kind<Database> = Kind {
    read: str::parse,
    show: ToString::to_string,
};

const MAIL_DOMAIN: Kind<String> = Kind {
    read: |text| {
        let domain = (is_address(text) && !text.contains('@')).then(|| text.to_owned());
        domain.ok_or_else(|| "expected a domain such as example.org".to_owned())
    },
    show: Clone::clone,
};

/// The name of the default history database in the framework's state directory.
pub const HISTORY_FILE: &str = "history.db";

const MAX_JOBS: usize = 1_000_000;

type Setting = super::Setting<Batch>;

/// The settings of `batch start`.
#[derive(Clone, Debug)]
pub struct Batch {
    /// Where it serves metrics and health checks.
    pub metrics: Option<String>,
    /// `host:port` of the masters.
    pub masters: Vec<String>,
    /// Where it serves its own API.
    pub listen: Option<String>,
    /// The address that it tries without `listen`.
    default_listen: String,
    /// Whether it waits until no other process with its name is active.
    pub standby: bool,
    /// The address that clients should dial, if it differs from `listen`.
    pub advertise: Option<String>,
    /// Permits addresses that are not loopback.
    pub insecure: bool,
    /// Its name.
    pub name: String,
    /// The roles it serves; the first is the default of a job.
    pub roles: Vec<String>,
    /// Further roles, and the Slurm names of roles.
    pub role_settings: RoleSettings,
    /// How long its queue and tasks live without it; `None` = forever.
    pub failover_timeout: Option<Duration>,
    /// What happens to jobs on a node that stays unreachable.
    pub lost_nodes: LostNodes,
    /// The submit hook.
    pub hook: HookSettings,
    /// How mail about jobs is sent.
    pub mail: MailSettings,
    /// How Slurm's commands and their jobs behave.
    pub slurm: SlurmSettings,
    /// The size of the queue.
    pub limits: Limits,
    /// The history database, unless it is the default file.
    pub history: Option<Database>,
}

impl Default for Batch {
    fn default() -> Self {
        Self {
            metrics: None,
            masters: Vec::new(),
            listen: None,
            default_listen: "127.0.0.1:7445".to_owned(),
            standby: false,
            advertise: None,
            insecure: false,
            name: "batch".to_owned(),
            roles: vec!["batch".to_owned()],
            role_settings: RoleSettings::default(),
            failover_timeout: None,
            lost_nodes: LostNodes::default(),
            hook: HookSettings::default(),
            mail: MailSettings::default(),
            slurm: SlurmSettings::default(),
            limits: Limits::default(),
            history: None,
        }
    }
}

impl Batch {
    /// The configured listen address, or the default.
    #[must_use]
    pub fn address(&self) -> &str {
        self.listen.as_ref().unwrap_or(&self.default_listen)
    }

    /// The configured history database, or the file in the framework's state directory.
    #[must_use]
    pub fn database(&self) -> Database {
        self.history.clone().unwrap_or_else(|| {
            let base = std::env::var_os("XDG_STATE_HOME").filter(|it| !it.is_empty());
            let home = base.map_or_else(
                || default_home(MemberKind::Framework, &self.name),
                |it| PathBuf::from(it).join("mete/framework").join(&self.name),
            );
            Database::Sqlite(home.join(HISTORY_FILE))
        })
    }

    /// Builds the framework's configuration.
    #[must_use]
    pub fn config(&self) -> mete_batch::Config {
        let mut config = mete_batch::Config::new(self.masters.clone(), self.roles.clone());
        config.session.roles.clone_from(&self.roles);
        config.session.name.clone_from(&self.name);
        config.session.failover_timeout = self.failover_timeout.or(config.session.failover_timeout);
        config.roles = self.role_settings.clone();
        config.lost_nodes = self.lost_nodes;
        config.hook = self.hook.clone();
        config.mail = self.mail.clone();
        config.slurm = self.slurm.clone();
        config.limits = self.limits;
        config.history = Some(self.database());
        config.steps_down = self.standby;
        config
    }
}

impl Daemon for Batch {
    const NAME: &'static str = "batch";

    fn settings() -> Vec<Setting> {
        vec![
            common::masters(|batch| &mut batch.masters),
            Setting::maybe(
                "listen",
                "Listen address of the batch API; port 0 picks a free port. By default the port is \
                 7445, or a free one if that is taken or the framework is not named batch",
                LISTENER,
                "127.0.0.1:7445",
                |batch| &mut batch.listen,
            )
            .flag("listen", "ADDR"),
            common::advertise("batch.example:7445", |batch| &mut batch.advertise),
            common::insecure(|batch| &mut batch.insecure),
            common::metrics("0.0.0.0:7455", |batch| &mut batch.metrics),
            common::name("Name of the framework", |batch| &mut batch.name),
            Setting::many(
                "framework.roles",
                "Role that jobs may use; the first is the default",
                ROLE,
                &["batch"],
                |batch| &mut batch.roles,
            )
            .flag("role", "NAME"),
            Setting::switch(
                "framework.all_roles",
                "Let jobs use every role of the cluster, including those created later. That is the \
                 default unless this or framework.roles is set",
                |batch| &mut batch.role_settings.all,
            )
            .flag("all-roles", ""),
            Setting::switch(
                "framework.standby",
                "Stand by, and take over when no other process with this name is active",
                |batch| &mut batch.standby,
            )
            .flag("standby", ""),
            Setting::maybe(
                "framework.failover_timeout",
                "Delete the queue and stop all jobs when the framework has been disconnected for \
                 this long; by default never",
                DURATION,
                "30d",
                |batch| &mut batch.failover_timeout,
            ),
            Setting::within(
                "queue.max_jobs",
                "Jobs that may wait or run; an array is one",
                COUNT_USIZE,
                1..=MAX_JOBS,
                |batch| &mut batch.limits.max_jobs,
            )
            .flag("max-jobs", "N"),
            Setting::maybe(
                "queue.max_jobs_per_user",
                "The same for one user; by default half of queue.max_jobs",
                COUNT_USIZE,
                "10000",
                |batch| &mut batch.limits.max_jobs_per_user,
            ),
            Setting::within(
                "queue.depth",
                "Waiting jobs that the masters consider at a time; each user's first jobs are \
                 always among them",
                COUNT_USIZE,
                1..=20_000,
                |batch| &mut batch.limits.depth,
            ),
            Setting::maybe(
                "history.database",
                "Where ended jobs are kept: the path of an SQLite file, or a postgresql:// URL. By \
                 default history.db in the framework's state directory",
                DATABASE,
                "postgresql://mete@db.example/mete",
                |batch| &mut batch.history,
            )
            .flag("history-database", "DATABASE"),
            Setting::within(
                "history.recent_jobs",
                "Ended jobs that also stay in the masters' store, for up to seven days",
                COUNT_USIZE,
                0..=100_000,
                |batch| &mut batch.limits.recent_jobs,
            ),
            Setting::maybe(
                "lost_nodes.timeout",
                "Give up on jobs whose node has had no contact with a master for this long; the \
                 node also stops them then. By default they wait until the node returns or is \
                 removed",
                TIME,
                "10m",
                |batch| &mut batch.lost_nodes.timeout,
            )
            .flag("lost-node-timeout", "TIME"),
            Setting::one(
                "lost_nodes.action",
                "What happens to a job after that timeout: requeue or fail",
                LOST_NODE_ACTION,
                |batch| &mut batch.lost_nodes.fail,
            )
            .flag("lost-node-action", "ACTION"),
            Setting::maybe(
                "submit_hook.program",
                "Program that reads each job as JSON, and may change or refuse it",
                PROGRAM,
                "/etc/mete/submit-hook",
                |batch| &mut batch.hook.program,
            )
            .flag("submit-hook", "PROGRAM"),
            Setting::within(
                "submit_hook.timeout",
                "Kill the submit hook and refuse the job after this time",
                DURATION,
                Duration::from_millis(100)..=Duration::from_secs(10),
                |batch| &mut batch.hook.timeout,
            ),
            Setting::maybe(
                "mail.program",
                "Program that sends mail about jobs, called as PROGRAM -s SUBJECT ADDRESS; without \
                 one, no mail is sent",
                PROGRAM,
                "/usr/bin/mail",
                |batch| &mut batch.mail.program,
            )
            .flag("mail-program", "PROGRAM"),
            Setting::maybe(
                "mail.domain",
                "Domain for recipients that are user names",
                MAIL_DOMAIN,
                "example.org",
                |batch| &mut batch.mail.domain,
            )
            .flag("mail-domain", "DOMAIN"),
            Setting::within(
                "mail.timeout",
                "Kill the mail program after this time",
                DURATION,
                Duration::from_millis(100)..=Duration::from_secs(600),
                |batch| &mut batch.mail.timeout,
            )
            .flag("mail-timeout", "TIME"),
            Setting::within(
                "slurm.kill_wait",
                "Time between SIGTERM and SIGKILL when a Slurm job is cancelled or reaches its time \
                 limit; preemption allows at most 10s",
                DURATION,
                Duration::from_secs(1)..=Duration::from_secs(86_400),
                |batch| &mut batch.slurm.kill_wait,
            )
            .flag("kill-wait", "TIME"),
            Setting::switch(
                "slurm.interactive_step",
                "Let salloc without a command open its shell on the job's first node",
                |batch| &mut batch.slurm.interactive_step,
            )
            .flag("interactive-step", ""),
            Setting::maybe(
                "slurm.default_partition",
                "Partition of Slurm jobs that name none; by default the first role",
                TEXT,
                "batch",
                |batch| &mut batch.role_settings.default_partition,
            )
            .flag("default-partition", "NAME"),
            Setting::pairs(
                "slurm.partitions",
                "Role of a Slurm partition; by default the role of the same name",
                &["debug=batch"],
                |batch| &mut batch.role_settings.partitions,
            )
            .flag("partition", "NAME=ROLE"),
            Setting::pairs(
                "slurm.accounts",
                "Role of a Slurm account, which overrides that of the job's partition",
                &["physics=batch"],
                |batch| &mut batch.role_settings.accounts,
            )
            .flag("account", "NAME=ROLE"),
            Setting::pairs(
                "slurm.gpu_types",
                "The site's name of a GPU type, with the model or the part of a product name that it \
                 stands for",
                &["ampere=a100"],
                |batch| &mut batch.slurm.gpu_types,
            )
            .flag("gpu-type", "NAME=MODEL"),
        ]
    }

    fn listens(&self) -> Option<(&str, bool)> {
        Some((self.address(), self.insecure))
    }

    fn credentials(&self, masters: &[String]) -> Option<Credentials> {
        Credentials::discover(masters, Some(&self.name))
    }

    fn public_listener(&mut self) -> Option<&mut String> {
        Some(&mut self.default_listen)
    }

    fn faults(&self) -> Vec<(&'static str, String)> {
        let mut faults = faults_of(self.config().session.check(), |field| match field {
            "name" => "framework.name",
            _ => "framework.roles",
        });
        if (self.failover_timeout).is_some_and(|it| !FAILOVER_TIMEOUT_RANGE.contains(&it)) {
            let (min, max) = FAILOVER_TIMEOUT_RANGE.into_inner();
            let [min, max] = [min, max].map(|it| (DURATION.show)(&it));
            faults.push((
                "framework.failover_timeout",
                format!("must be between {min} and {max}"),
            ));
        }
        let permitted = LEAST_SILENCE..=MOST_PATIENCE;
        if (self.lost_nodes.timeout).is_some_and(|timeout| !permitted.contains(&timeout)) {
            let fault = format!("must be between {LEAST_SILENCE} and {MOST_PATIENCE}");
            faults.push(("lost_nodes.timeout", fault));
        }
        if self.limits.max_jobs_per_user == Some(0) {
            faults.push(("queue.max_jobs_per_user", "must be at least 1".to_owned()));
        }
        for (name, _) in self
            .slurm
            .gpu_types
            .iter()
            .filter(|it| it.1.trim().is_empty())
        {
            faults.push(("slurm.gpu_types", format!("'{name}' needs a model")));
        }
        let names = &self.role_settings;
        let default = names.default_partition.iter();
        let default = default.filter(|name| !names.partitions.contains_key(*name));
        let roles = (default.map(|role| ("slurm.default_partition", role)))
            .chain(
                names
                    .partitions
                    .values()
                    .map(|role| ("slurm.partitions", role)),
            )
            .chain(names.accounts.values().map(|role| ("slurm.accounts", role)));
        for (key, role) in roles {
            if let Err(fault) = (ROLE.read)(role) {
                faults.push((key, fault));
            } else if !names.all && !self.roles.contains(role) {
                let fault =
                    format!("role '{role}' is not served; add it with --role or --all-roles");
                faults.push((key, fault));
            }
        }
        faults
    }

    fn warnings(&self) -> Vec<String> {
        let faults = [self.hook.fault(), self.mail.fault()];
        faults.into_iter().flatten().collect()
    }

    fn masters(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.masters)
    }
}
