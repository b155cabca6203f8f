//! Linux signal names and numbers.

/// Signal names in the order of their numbers, starting at 1.
const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];

/// The number of a signal, given a name such as `SIGUSR1`.
#[must_use]
pub fn number_of(name: &str) -> Option<u8> {
    let name = name.strip_prefix("SIG")?;
    let at = NAMES.iter().position(|known| *known == name)?;
    u8::try_from(at.saturating_add(1)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_match_linux() {
        for (name, number) in [
            ("SIGHUP", 1),
            ("SIGKILL", 9),
            ("SIGTERM", 15),
            ("SIGSYS", 31),
        ] {
            assert_eq!(number_of(name), Some(number));
        }
        for none in ["KILL", "SIG", "SIGNONE", ""] {
            assert_eq!(number_of(none), None, "{none}");
        }
    }
}
