//! Classifies Xid errors by their immediate action in NVIDIA's catalog:
//! <https://docs.nvidia.com/deploy/xid-errors/analyzing-xid-catalog.html>.

use serde::{Deserialize, Serialize};

use super::{Gpu, Selection};

/// An uncorrectable memory error that affects only the application that met it.
pub(super) const CONTAINED_ERROR: u64 = 94;

/// The ids of a GPU instance and a compute instance, as far as an event names them.
pub(super) type Instance = (Option<u32>, Option<u32>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Xid {
    /// The UUID of the whole GPU.
    pub(super) gpu: String,
    /// 999 if the driver does not know it.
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

/// Whether a GPU is unusable after this error. An unknown one counts as fatal.
pub(super) fn is_fatal(code: u64, settings: &Selection) -> bool {
    let restarts_application = matches!(
        code,
        8 | 11 | 13 | 25 | 31 | 32 | 39..=41 | 60 | 68..=72 | 75..=77 | 80 | 82..=86 | 88 | 89 | 94
            | 96..=105 | 126..=135
    );
    let is_ignored = matches!(
        code,
        14 | 37 | 38 | 43 | 44 | 63 | 66 | 67 | 92 | 106..=108 | 121 | 137 | 141 | 157
    );
    // 45 follows another error or a killed process. 154 announces the recovery action, which is polled.
    let is_secondary = matches!(code, 45 | 154);
    let is_harmless = restarts_application || is_ignored || is_secondary;
    settings.fatal_xids.contains(&code) || !(is_harmless || settings.ignored_xids.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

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
