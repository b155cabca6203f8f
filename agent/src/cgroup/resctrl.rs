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
pub(crate) fn keep_back(root: &Path, parts: &[Slice]) -> io::Result<()> {
    let mut common = read(root)?;
    for (place, part) in sum(parts) {
        let all = largest(root, &part)?;
        if let Some(common) = common.get_mut(&place) {
            common.amount = if part.is_bandwidth() {
                all.saturating_sub(part.amount)
            } else {
                all & !part.amount
            };
        }
    }
    hold(root, &common)
}

pub(crate) fn group(root: &Path, run: &str) -> PathBuf {
    root.join(format!("mete.{run}"))
}

/// Creates a group with these slices. Other domains are copied from the default group.
///
/// # Errors
/// The kernel has no more groups, or refuses a part. The group may be there then.
pub(crate) fn make(group: &Path, parts: &[Slice]) -> io::Result<()> {
    let mut own = read(group.parent().unwrap_or(group))?;
    own.extend(sum(parts));
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{group:?}: {error}"));
    create_dir(group).map_err(named)?;
    hold(group, &own)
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
        let place = (part.resource.clone(), part.domain);
        let before = all.remove(&place).map_or(0, |before| before.amount);
        let amount = if part.is_bandwidth() {
            before.saturating_add(part.amount)
        } else {
            before | part.amount
        };
        let part = part.clone();
        all.insert(place, Slice { amount, ..part });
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
fn hold(group: &Path, wanted: &Schemata) -> io::Result<()> {
    let before = read(group)?;
    for (place, slice) in wanted {
        if before.get(place) != Some(slice) {
            let written = write(group.join(SCHEMATA), format!("{slice}\n"));
            written.map_err(|error| refused(group, slice, &error.to_string()))?;
        }
    }
    let held = read(group)?;
    match wanted
        .iter()
        .find(|(place, slice)| held.get(*place) != Some(*slice))
    {
        Some((place, slice)) => {
            let found = held.get(place).map(Slice::to_string).unwrap_or_default();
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
    let said = group.parent().map(|root| root.join("info/last_cmd_status"));
    let said = said.and_then(|file| read_to_string(file).ok());
    let said = said.unwrap_or_default();
    io::Error::other(format!("{slice}: {error}; {}", said.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As the kernel has it, but that a file keeps the last line that was written only.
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
    fn what_tasks_may_have_alone_is_taken_from_everybody_else() {
        let host = host();
        let root = host.path();
        keep_back(root, &[slice("L3:0=f000"), slice("L3:0=f00")]).expect("held");
        assert_eq!(
            std::fs::read_to_string(root.join(SCHEMATA)).expect("there"),
            "L3:0=ff\n"
        );
        // After a restart the same is reserved, not more.
        keep_back(root, &[slice("L3:0=f000"), slice("L3:0=f00")]).expect("held");
        assert_eq!(
            std::fs::read_to_string(root.join(SCHEMATA)).expect("there"),
            "L3:0=ff\n"
        );
    }

    #[test]
    fn a_kernel_that_does_not_take_a_part_is_heard() {
        let host = host();
        let no_such = keep_back(host.path(), &[slice("L2:0=f")]).expect_err("there is no L2");
        assert_eq!(no_such.kind(), io::ErrorKind::NotFound);
        // A directory is made as anywhere, without the kernel's files in it.
        let group = group(host.path(), "run");
        make(&group, &[slice("L3:0=f0")]).expect_err("no schemata");
        clear(&group);
        assert!(!group.exists(), "nothing is left");
    }
}
