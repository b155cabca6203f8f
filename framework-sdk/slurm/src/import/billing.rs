//! Prices and budgets: billing weights, usage factors and `GrpTRESMins`.

use mete_model::Span;
use mete_model::policy::{Key, Limits, Measure, Scope, ScopeKind, Value};
use mete_model::quota::Kind;

use super::accounts::Account;
use super::partitions::Partition;
use super::qos::Qos;
use super::quota::MAX_WEIGHT;
use super::setting::{Record, Section, Setting};
use super::site::Site;
use super::{priority, values};

pub(super) const WEIGHTS: &str = "TRESBillingWeights";
const BUDGET: &str = "GrpTRESMins|GrpCPUMins";

pub(super) fn translate(
    site: &mut Site<'_>,
    accounts: &[Account<'_>],
    qos: &[Qos<'_>],
    partitions: &[Partition<'_>],
) {
    write_prices(site, partitions);
    for qos in qos {
        let scope = Scope::new(ScopeKind::Qos, &qos.name);
        write_factor(site, &scope, qos);
        write_budget(site, scope, &[qos.record], qos.flags.contains("nodecay"));
    }
    for account in accounts {
        write_budget(site, account.scope(), account.record.as_slice(), false);
        for (user, member) in &account.members {
            let records = Vec::from_iter(member.associations.iter().map(|it| it.record));
            write_budget(site, Scope::role_user(&account.role, user), &records, false);
        }
    }
    write_period(site);
    for qos in qos {
        note_qos_budget(site, qos);
    }
    if site.policy.tables.values().any(|it| it.has(Key::Budget)) {
        let remark =
            "Budgets start unspent. Lower each by what `sshare -o Account,User,GrpTRESRaw` shows.";
        site.remarks.push(remark.to_owned());
    }
}

/// In millionths per CPU, GiB, device, licence or node; `None` if the setting is empty or invalid.
pub(super) fn weights(setting: &Setting) -> Option<Limits> {
    let pairs = values::pairs(&setting.value).map_err(|it| setting.reject(it));
    let mut weights = Limits::new();
    for (name, text) in pairs.ok().filter(|it| !it.is_empty())? {
        let Some((number, unit)) = values::with_unit(text) else {
            setting.reject(format!(
                "expected a weight such as 2 or 0.25G, not '{text}'"
            ));
            continue;
        };
        let Some(measure) = values::measure(name).filter(|_| number >= 0.0) else {
            setting.approximated_for("jobs are billed without the weight of", name);
            continue;
        };
        // A unit is the amount that has this weight. Memory is counted in MiB without one.
        let is_memory = measure == Measure::Resource(Kind::Memory);
        let exponent = if is_memory {
            3 - unit.unwrap_or(2)
        } else {
            -unit.unwrap_or(0)
        };
        weights.insert(
            measure,
            values::round(number * 1024_f64.powi(exponent) * 1e6),
        );
    }
    Some(weights)
}

fn write_prices(site: &mut Site<'_>, partitions: &[Partition<'_>]) {
    for partition in partitions {
        if let Some(weights) = partition.record.take(WEIGHTS).and_then(|it| weights(it)) {
            site.policy
                .table(partition.scope())
                .set(Key::Billing, Value::Limits(weights));
        }
    }
    let adds_devices = site.has_priority_flag("max_tres_gres");
    if let Some(flags) = site.conf.peek("PriorityFlags")
        && (adds_devices || site.has_priority_flag("max_tres"))
    {
        site.cluster().set(Key::BillingMax, Value::Flag(true));
        if adds_devices {
            flags.approximated("MAX_TRES_GRES is read as MAX_TRES, so GPU jobs are billed less");
        }
        note_fair_share(
            site,
            flags,
            "fair share, unlike billing, adds up a job's resources",
        );
    }
}

fn note_fair_share(site: &Site<'_>, setting: &Setting, reason: &str) {
    if priority::factor_weight(site.conf, "PriorityWeightFairshare") > 0 {
        setting.approximated(reason);
    }
}

fn write_factor(site: &mut Site<'_>, scope: &Scope, qos: &Qos<'_>) {
    let Some(setting) = qos.record.take("UsageFactor").filter(|it| !it.is("-1")) else {
        return;
    };
    let exact = setting.value.parse().map(|it: f64| it * 1000.0).ok();
    let Some(exact) = exact.filter(|it| (0.0..=MAX_WEIGHT as f64).contains(it)) else {
        return setting.reject("expected a factor such as 0.5");
    };
    let milli = u32::try_from(values::round(exact)).unwrap_or(u32::MAX);
    if (f64::from(milli) - exact).abs() > 1e-6 {
        setting.approximated("it is rounded to three decimals");
    }
    if milli != 1000 {
        site.policy
            .table(scope.clone())
            .set(Key::BillingFactor, Value::Weight(milli));
        note_fair_share(
            site,
            setting,
            "it scales what jobs are billed, but not their usage in fair share",
        );
    }
}

/// The billed minutes that a limit allows.
fn minutes(site: &Site<'_>, setting: &Setting) -> Result<Option<u64>, String> {
    let pairs = if setting.has_key("GrpCPUMins") {
        vec![("cpu", setting.value.as_str())]
    } else {
        values::pairs(&setting.value)?
    };
    let mut partitions = site.policy.of_kind(ScopeKind::Partition);
    let bills_cpus = !partitions.any(|it| it.1.has(Key::Billing));
    let mut amounts = Vec::new();
    for (name, text) in pairs {
        let Some(amount) = values::count(text)? else {
            continue;
        };
        if !site.enforce.limits {
            setting.no_effect("AccountingStorageEnforce lacks limits");
        } else if name.eq_ignore_ascii_case("billing")
            || (bills_cpus && name.eq_ignore_ascii_case("cpu"))
        {
            amounts.push(amount);
        } else {
            setting.not_carried(format!(
                "a budget counts only billed time, so the minutes of {name} have no limit"
            ));
        }
    }
    Ok(amounts.into_iter().min())
}

/// Writes the budget of a QOS or an account, or the sum over a user's associations in one account.
fn write_budget(site: &mut Site<'_>, scope: Scope, records: &[&Record], never_decays: bool) {
    let settings = records.iter().filter_map(|it| it.take(BUDGET));
    let budgets =
        Vec::from_iter(settings.filter_map(|it| Some((it, it.parse(|_| minutes(site, it))??))));
    let obstacle = if scope == Scope::CLUSTER {
        Some("the whole cluster has no budget; give one to each top-level role")
    } else if budgets.len() < records.len() {
        Some("a budget cannot be for only some partitions, so the user has none")
    } else {
        None
    };
    let half_life = site.conf.peek("PriorityDecayHalfLife");
    let decays = half_life.is_none_or(|it| values::time(&it.value) != Ok(Some(Span(0))));
    for (setting, _) in &budgets {
        if let Some(obstacle) = obstacle {
            setting.not_carried(obstacle);
            continue;
        }
        if budgets.len() > 1 {
            setting.approximated("the user's budgets in all partitions are added up");
        }
        if decays && !never_decays {
            setting.approximated("the budget is tighter: spent time does not come back with PriorityDecayHalfLife, only with a budget_period");
        }
        if !site.enforce.safe {
            setting.approximated("as with AccountingStorageEnforce=safe, a job waits unless the rest covers its whole time limit, and none is killed");
        }
    }
    if obstacle.is_none() && !budgets.is_empty() {
        let sum = budgets.iter().map(|it| it.1).fold(0, u64::saturating_add);
        let budget = Span(sum.saturating_mul(60_000));
        site.policy
            .table(scope)
            .set(Key::Budget, Value::Time(budget));
    }
}

fn write_period(site: &mut Site<'_>) {
    let Some(setting) = site.conf.take("PriorityUsageResetPeriod") else {
        return;
    };
    let period = match setting.value.to_lowercase().as_str() {
        "" | "none" | "now" => return,
        "daily" => "day",
        "weekly" => "week",
        "monthly" => "month",
        "quarterly" => "quarter",
        "yearly" => "year",
        _ => {
            return setting
                .reject("expected NONE, NOW, DAILY, WEEKLY, MONTHLY, QUARTERLY or YEARLY");
        }
    };
    site.cluster()
        .set(Key::BudgetPeriod, Value::Name(period.to_owned()));
    let day = if period == "week" { " on Monday" } else { "" };
    setting.approximated(format!("budgets renew at 00:00 UTC{day}"));
    note_fair_share(
        site,
        setting,
        "the usage in fair share decays and is never reset",
    );
}

/// Notes where the budget of a QOS binds other jobs, or for another time, than in Slurm.
fn note_qos_budget(site: &Site<'_>, qos: &Qos<'_>) {
    let has = |kind, name, key| site.policy.get(kind, name).is_some_and(|it| it.has(key));
    let setting = qos.record.peek(BUDGET);
    let Some(setting) = setting.filter(|_| has(ScopeKind::Qos, &qos.name, Key::Budget)) else {
        return;
    };
    for partition in site.of(Section::Partition) {
        if partition.peek("QOS").is_some_and(|it| it.is(&qos.name)) {
            setting.approximated_for(
                "it does not bind jobs with another QOS in partition",
                partition.name(),
            );
        }
    }
    if qos.flags.contains("nodecay") && has(ScopeKind::Cluster, "", Key::BudgetPeriod) {
        setting.approximated("despite NoDecay, it renews with the cluster's budget_period");
    }
    let mut tables = site.policy.tables.iter();
    if tables.any(|it| it.0.kind > ScopeKind::Qos && it.1.has(Key::Budget)) {
        setting
            .approximated("unlike in Slurm, the budgets of accounts and users also bind its jobs");
    }
}
