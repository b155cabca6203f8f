//! The keys that become settings of the batch framework, which the report lists.

use mete_jobs::limits::KILL_WAIT;

use super::site::Site;
use super::values;

pub(super) fn translate(site: &mut Site<'_>) {
    let mut settings = Vec::new();
    let seconds = site.conf.parse("KillWait", values::count).flatten();
    if let Some(seconds) = seconds.filter(|it| *it != KILL_WAIT.as_secs()) {
        settings.push(format!("slurm.kill_wait = \"{}s\"", seconds.max(1)));
    }
    for (key, name) in [("MailProg", "mail.program"), ("MailDomain", "mail.domain")] {
        if let Some(setting) = site.conf.take(key).filter(|it| !it.value.is_empty()) {
            settings.push(format!("{name} = {:?}", setting.value));
        }
    }
    let remarks = settings.iter().map(|it| format!("Set {it} in batch.toml."));
    site.remarks.extend(remarks);
}
