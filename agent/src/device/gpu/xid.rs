//! Classifies Xid errors by their immediate action in NVIDIA's catalog.

use serde::{Deserialize, Serialize};

use super::{Gpu, Selection};

const CATALOG: &str = include_str!("xid_catalog.txt");

/// NVML's code for an error that it cannot name.
const UNKNOWN: u64 = 999;

/// An uncorrectable memory error that affects only the application that met it.
pub(super) const CONTAINED_ERROR: u64 = 94;

/// The uncorrectable memory errors that may affect any application on the GPU or its MIG instance.
pub(super) const UNCONTAINED_ERRORS: [u64; 3] = [48, 95, 140];

/// The ids of a GPU instance and a compute instance, as far as an event names them.
pub(super) type Instance = (Option<u32>, Option<u32>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Xid {
    /// The UUID of the whole GPU.
    pub(super) gpu: String,
    pub(super) code: u64,
    pub(super) instance: Instance,
}

impl Xid {
    /// Whether the event is confined to this MIG instance. NVIDIA's device plugin compares the same
    /// ids, in `internal/rm/health.go`.
    pub(super) fn names(&self, gpu: &Gpu) -> bool {
        let is_named = |(gi, ci)| {
            self.instance.0 == Some(gi) && self.instance.1.is_none_or(|named| named == ci)
        };
        gpu.parent.as_ref() == Some(&self.gpu) && gpu.instance.is_some_and(is_named)
    }
}

fn action(code: u64) -> Option<&'static str> {
    let rows = CATALOG.lines().filter(|it| !it.starts_with('#'));
    let mut rows = rows.filter_map(|it| it.split_once(' '));
    let row = rows.find(|(_, codes)| codes.split(' ').any(|it| it.parse() == Ok(code)));
    row.map(|(action, _)| action)
}

/// Whether a GPU is unusable after this error, whatever the driver's state shows.
pub(super) fn is_fatal(code: u64, settings: &Selection) -> bool {
    let is_harmful = match action(code) {
        // 45 follows another error or a killed process.
        Some("IGNORE" | "RESTART_APP" | "WORKFLOW_XID_45") => false,
        // 154 announces the recovery action, and NVLink 5 errors depend on a subcode that NVML does
        // not give. For both, the recovery action and the links, which are polled, decide.
        Some("XID_154" | "WORKFLOW_NVLINK5_ERR") => false,
        Some(_) => true,
        // The same goes for later codes: a driver that has them also reports a recovery action.
        None => code == UNKNOWN,
    };
    settings.fatal_xids.contains(&code) || is_harmful && !settings.ignored_xids.contains(&code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catalog_has_no_gaps() {
        assert_eq!((1..=161).find(|it| action(*it).is_none()), None);
    }

    #[test]
    fn harmless_codes_leave_gpu_healthy() {
        for code in [93, 139, 145, 149, 160, 161, 162, 180] {
            assert!(!is_fatal(code, &Selection::default()), "{code}");
        }
    }

    #[test]
    fn settings_override_the_catalog() {
        let codes = [13, 32, 48, 63, 64, 69, 79, 94, 95, 109, 121, 999];
        let fatal =
            |settings| Vec::from_iter(codes.into_iter().filter(|it| is_fatal(*it, settings)));
        let (default, mut changed) = (Selection::default(), Selection::default());
        (changed.fatal_xids, changed.ignored_xids) = (vec![63], vec![63, 109]);
        assert_eq!(fatal(&default), [48, 64, 79, 95, 109, 999]);
        assert_eq!(fatal(&changed), [48, 63, 64, 79, 95, 999]);
    }
}
