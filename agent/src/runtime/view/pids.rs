//! Chooses where the pids of a run's PID namespace start.
//!
//! Programs name files in shared directories after their pid, so runs must not count from the same
//! number. An *offset* is a fraction of the namespace's pid range, in units of 2^-32.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};
use std::io;

use parking_lot::Mutex;

/// See <https://man7.org/linux/man-pages/man7/pid_namespaces.7.html>.
pub(super) const LAST_PID: &str = "/proc/sys/kernel/ns_last_pid";

/// The fractional parts of √3, the golden ratio and √2, whose multiples spread evenly.
const STRIDES: [u32; 3] = [0xBB67_AE85, 0x9E37_79B9, 0x6A09_E667];
/// The fractional part of √7. It is odd, so probing reaches every offset.
const PROBE_STRIDE: u32 = 0xA54F_F53B;

/// The offsets of current runs. The agents of a dev cluster share a machine, and so this set.
static RESERVED: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// The offset for a run of this name. Names that differ in one number, like the elements of an
/// array, get offsets that are far apart, without any coordination between nodes.
pub(crate) fn preferred(name: &str) -> u32 {
    let mut text = DefaultHasher::new();
    name.bytes()
        .filter(|it| !it.is_ascii_digit())
        .for_each(|it| text.write_u8(it));
    let base = u32::try_from(text.finish() >> 32).unwrap_or(0);
    let append =
        |number: u32, digit: u8| number.wrapping_mul(10).wrapping_add((digit - b'0').into());
    name.rsplit(|it: char| !it.is_ascii_digit())
        .filter(|digits| !digits.is_empty())
        .map(|digits| digits.bytes().fold(0, append))
        .zip(STRIDES.into_iter().cycle())
        .fold(base, |sum, (number, stride)| {
            sum.wrapping_add(number.wrapping_mul(stride))
        })
}

/// Reserves `offset`, or another one if that is close to a current run's.
pub(super) fn reserve(mut offset: u32) -> u32 {
    let mut reserved = RESERVED.lock();
    // At least half of all offsets stay acceptable.
    let gap = u32::MAX / 4 / u32::try_from(reserved.len().max(256)).unwrap_or(u32::MAX);
    let around = |it: u32| it.saturating_sub(gap)..=it.saturating_add(gap);
    while reserved.range(around(offset)).next().is_some() {
        offset = offset.wrapping_add(PROBE_STRIDE);
    }
    reserved.insert(offset);
    offset
}

/// Reserves the offset of a run that an earlier agent process started.
pub(crate) fn adopt(offset: u32) {
    RESERVED.lock().insert(offset);
}

pub(super) fn release(offset: u32) {
    RESERVED.lock().remove(&offset);
}

/// Makes the caller's PID namespace continue at `offset`.
pub(crate) fn start_at(offset: u32) -> io::Result<()> {
    // Since Linux 6.14, each namespace has its own limit.
    let max = std::fs::read_to_string("/proc/sys/kernel/pid_max")?;
    let max: u64 = max.trim().parse().map_err(io::Error::other)?;
    // Every namespace wraps around to the same low pid, so keep away from both ends.
    let margin = max / 16;
    let last = margin + (((max - 2 * margin) * u64::from(offset)) >> 32);
    std::fs::write(LAST_PID, last.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbered_runs_spread() {
        for pattern in ["f/genes-7/N#1", "f/genes-N/0#1", "f/genes-7/0#N"] {
            let offset = |number: u32| preferred(&pattern.replace('N', &number.to_string()));
            let mut offsets: Vec<u32> = (0..1000).map(offset).collect();
            offsets.sort_unstable();
            let gap = offsets.windows(2).map(|it| it[1] - it[0]).min();
            assert!(gap > Some(u32::MAX / 4000), "{pattern}: {gap:?}");
        }
    }

    #[test]
    fn reserved_offsets_are_avoided() {
        adopt(7);
        assert!(reserve(8) > u32::MAX / 1024);
        release(7);
        assert_eq!(reserve(8), 8);
    }
}
