//! Gives tasks exclusive cache ways and memory bandwidth with the kernel's resctrl.
//!
//! A task whose devices include such slices gets its own resctrl group. All other processes stay in
//! the default group, from which every configured slice is removed.

use std::collections::BTreeMap;
use std::fs::{create_dir, read_to_string, remove_dir, write};
use std::io;
use std::path::{Path, PathBuf};

use super::cache_slice::Slice;

const SCHEMATA: &str = "schemata";

/// Amounts by resource and domain.
type Schemata = BTreeMap<(String, u32), Slice>;

/// Removes these slices from the default group.
///
/// # Errors
/// The kernel refuses, for example because the remaining ways are not contiguous.
pub(crate) fn reserve(root: &Path, parts: &[Slice]) -> io::Result<()> {
    let mut common = read(root)?;
    for (key, part) in sum(parts) {
        let all = largest(root, &part)?;
        if let Some(common) = common.get_mut(&key) {
            common.amount = if part.is_bandwidth() {
                all.saturating_sub(part.amount)
            } else {
                all & !part.amount
            };
        }
    }
    apply(root, &common)
}

pub(crate) fn group(root: &Path, run: &str) -> PathBuf {
    root.join(format!("mete.{run}"))
}

/// Creates a group with these slices. Other domains are copied from the default group.
///
/// # Errors
/// The kernel is out of groups or refuses a slice. The group may still exist.
pub(crate) fn make(group: &Path, parts: &[Slice]) -> io::Result<()> {
    let mut own = read(group.parent().unwrap_or(group))?;
    own.extend(sum(parts));
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{group:?}: {error}"));
    create_dir(group).map_err(named)?;
    apply(group, &own)
}

/// Removes a group. Its remaining processes move to the default group.
pub(crate) fn clear(group: &Path) {
    if let Err(error) = remove_dir(group)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(group = %group.display(), %error, "cannot remove a task's resctrl group");
    }
}

/// Merges the slices of each cache.
fn sum(parts: &[Slice]) -> Schemata {
    let mut all = Schemata::new();
    for part in parts {
        let key = (part.resource.clone(), part.domain);
        let before = all.remove(&key).map_or(0, |before| before.amount);
        let amount = if part.is_bandwidth() {
            before.saturating_add(part.amount)
        } else {
            before | part.amount
        };
        let part = part.clone();
        all.insert(key, Slice { amount, ..part });
    }
    all
}

/// All ways of a cache, or the whole bandwidth.
fn largest(root: &Path, part: &Slice) -> io::Result<u64> {
    if part.is_bandwidth() {
        return Ok(100);
    }
    let text = read_to_string(root.join("info").join(&part.resource).join("cbm_mask"))?;
    u64::from_str_radix(text.trim(), 16).map_err(io::Error::other)
}

fn read(group: &Path) -> io::Result<Schemata> {
    let text = read_to_string(group.join(SCHEMATA))?;
    let lines = text.lines().filter_map(|line| line.trim().split_once(':'));
    let slices = lines.flat_map(|(resource, domains)| {
        domains.split(';').filter_map(move |domain| {
            let text: String = domain.split_whitespace().collect();
            format!("{resource}:{text}").parse::<Slice>().ok()
        })
    });
    Ok(slices
        .map(|slice| ((slice.resource.clone(), slice.domain), slice))
        .collect())
}

/// Writes what differs, and reads it back.
fn apply(group: &Path, wanted: &Schemata) -> io::Result<()> {
    let before = read(group)?;
    for (key, slice) in wanted {
        if before.get(key) != Some(slice) {
            let written = write(group.join(SCHEMATA), format!("{slice}\n"));
            written.map_err(|error| refused(group, slice, &error.to_string()))?;
        }
    }
    let held = read(group)?;
    match wanted
        .iter()
        .find(|(key, slice)| held.get(*key) != Some(*slice))
    {
        Some((key, slice)) => {
            let found = held.get(key).map(Slice::to_string).unwrap_or_default();
            Err(refused(
                group,
                slice,
                &format!("the kernel applied '{found}' instead"),
            ))
        }
        None => Ok(()),
    }
}

fn refused(group: &Path, slice: &Slice, error: &str) -> io::Error {
    let last_status = group.parent().map(|root| root.join("info/last_cmd_status"));
    let last_status = last_status.and_then(|file| read_to_string(file).ok());
    let last_status = last_status.unwrap_or_default();
    io::Error::other(format!("{slice}: {error}; {}", last_status.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake resctrl. Unlike the kernel's, its files keep only the last line written.
    fn host() -> tempfile::TempDir {
        let host = tempfile::tempdir().expect("a directory");
        let write = |file: &str, text: &str| std::fs::write(host.path().join(file), text);
        std::fs::create_dir_all(host.path().join("info/L3")).expect("room");
        write("info/L3/cbm_mask", "ffff\n").expect("room");
        write(SCHEMATA, "    L3:0=ffff\n").expect("room");
        host
    }

    fn slice(text: &str) -> Slice {
        text.parse().expect("a slice")
    }

    #[test]
    fn reserved_slices_leave_default_group() {
        let host = host();
        let root = host.path();
        reserve(root, &[slice("L3:0=f000"), slice("L3:0=f00")]).expect("held");
        assert_eq!(
            std::fs::read_to_string(root.join(SCHEMATA)).expect("there"),
            "L3:0=ff\n"
        );
        // After a restart the same is reserved, not more.
        reserve(root, &[slice("L3:0=f000"), slice("L3:0=f00")]).expect("held");
        assert_eq!(
            std::fs::read_to_string(root.join(SCHEMATA)).expect("there"),
            "L3:0=ff\n"
        );
    }

    #[test]
    fn kernel_refusal_is_reported() {
        let host = host();
        let no_such = reserve(host.path(), &[slice("L2:0=f")]).expect_err("there is no L2");
        assert_eq!(no_such.kind(), io::ErrorKind::NotFound);
        // A plain directory lacks the files that the kernel would create.
        let group = group(host.path(), "run");
        make(&group, &[slice("L3:0=f0")]).expect_err("no schemata");
        clear(&group);
        assert!(!group.exists(), "nothing is left");
    }
}
