//! Parsers for flag values: those of `mete-common`, and those that need clap or the agent.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use mete_agent::discover::part::{MIN_CPU_MILLI, MIN_MEMORY_BYTES};
pub use mete_common::values::*;
use mete_model::{Bytes, MilliCpu};

/// One of the words in `table`, as its value.
pub fn one_of<T: Copy + Default + Send + Sync>(
    table: &'static [(&'static str, T)],
) -> impl TypedValueParser<Value = T> {
    let value = |word: String| {
        table
            .iter()
            .find(|it| it.0 == word)
            .map(|it| it.1)
            .unwrap_or_default()
    };
    PossibleValuesParser::new(table.iter().map(|it| it.0)).map(value)
}

/// `CPUS,MEMORY` of one agent's share of its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// CPUs.
    pub cpu: MilliCpu,
    /// Memory.
    pub memory: Bytes,
}

/// `500m,1GiB`; the minimum is `10m,64MiB`.
pub fn share(text: &str) -> Result<Share, String> {
    let form = || "expected CPUS,MEMORY, such as 500m,1GiB".to_owned();
    let (cpu, memory) = text.split_once(',').ok_or_else(form)?;
    let cpu: MilliCpu = cpu.trim().parse().map_err(|error| format!("{error}"))?;
    let memory = bytes(memory.trim())?;
    if cpu.0 < MIN_CPU_MILLI || memory.0 < MIN_MEMORY_BYTES {
        return Err(format!(
            "the minimum share is {} CPUs and {} (10m,64MiB)",
            MilliCpu(MIN_CPU_MILLI),
            Bytes(MIN_MEMORY_BYTES)
        ));
    }
    Ok(Share { cpu, memory })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_cpus_and_memory() {
        let half = Share {
            cpu: MilliCpu(500),
            memory: Bytes(1 << 30),
        };
        assert_eq!(share("500m,1GiB"), Ok(half));
        for bad in ["1", "1,", ",1GiB", "1,1XB"] {
            assert!(share(bad).is_err(), "{bad}");
        }
        for small in ["0,0", "9m,1GiB", "1,63MiB"] {
            assert!(share(small).is_err_and(|error| error.contains("10m,64MiB")));
        }
    }
}
