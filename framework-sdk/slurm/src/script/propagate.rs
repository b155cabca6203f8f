//! Records the submitter's umask and soft resource limits, which the agent gives to a batch script.

use rustix::fs::Mode;
use rustix::process::{Resource, getrlimit, umask};

const LIMITS: [(&str, Resource); 10] = [
    ("AS", Resource::As),
    ("CORE", Resource::Core),
    ("CPU", Resource::Cpu),
    ("DATA", Resource::Data),
    ("FSIZE", Resource::Fsize),
    ("MEMLOCK", Resource::Memlock),
    ("NOFILE", Resource::Nofile),
    ("NPROC", Resource::Nproc),
    ("RSS", Resource::Rss),
    ("STACK", Resource::Stack),
];

/// The limits that pass without `--propagate`. The others protect a login host, and would end or
/// cripple jobs.
const DEFAULT: &str = "CORE,FSIZE,NOFILE,STACK";

/// The variable for the limits that `--propagate` names.
pub(super) fn variable(names: Option<&str>) -> Result<(String, String), String> {
    let mask = umask(Mode::RWXG | Mode::RWXO);
    umask(mask);
    let mut settings = format!("UMASK={:o}", mask.as_raw_mode());
    for name in names
        .unwrap_or(DEFAULT)
        .to_uppercase()
        .split(',')
        .filter(|it| *it != "NONE")
    {
        let mut chosen = LIMITS
            .iter()
            .filter(|it| ["", "ALL", it.0].contains(&name))
            .peekable();
        chosen
            .peek()
            .ok_or_else(|| format!("Invalid --propagate specification '{name}'"))?;
        for (name, resource) in chosen {
            settings += &format!(
                ",{name}={}",
                getrlimit(*resource).current.unwrap_or(u64::MAX)
            );
        }
    }
    Ok(("METE_PROPAGATE".to_owned(), settings))
}
