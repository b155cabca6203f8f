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
    if let Some(setting) = site.conf.take("LaunchParameters") {
        let mut others = setting.words();
        if others.remove("use_interactive_step") {
            settings.push("slurm.interactive_step = true".to_owned());
        }
        if !others.is_empty() {
            let names = Vec::from_iter(others).join(", ");
            setting.not_carried(format!("mete has no equivalent of {names}"));
        }
    }
    // Slurm's X11 implies Contain. The other flags only time the prolog.
    let flags = site.conf.peek("PrologFlags").map(|it| it.words());
    if flags.is_some_and(|it| it.contains("contain") || it.contains("x11"))
        && let Some(setting) = site.conf.take("PrologFlags")
    {
        setting.not_carried(
            "until you switch on mete's PAM rules in place of pam_slurm_adopt, ssh sessions run \
             outside their jobs; --x11 needs no setting",
        );
    }
    let remarks = settings.iter().map(|it| format!("Set {it} in batch.toml."));
    site.remarks.extend(remarks);
}
