//! Keeps the last list of NVIDIA GPUs on disk, so that an agent that starts with a broken driver can
//! report them as unhealthy.

use std::path::{Path, PathBuf};

use mete_common::fs;
use serde::{Deserialize, Serialize};

use super::{Gpu, pci_directory};

pub(super) const FILE: &str = "gpus.json";

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Saved {
    boot_id: String,
    gpus: Vec<Gpu>,
}

pub(super) struct LastScan {
    path: PathBuf,
    boot_id: String,
    gpus: Vec<Gpu>,
    saved: Saved,
}

impl LastScan {
    /// After a reboot, it keeps only the GPUs whose PCI devices still exist.
    pub(super) fn load(directory: &Path, boot_id: &str) -> Self {
        let path = directory.join(FILE);
        let bytes = std::fs::read(&path).unwrap_or_default();
        let saved: Saved = serde_json::from_slice(&bytes).unwrap_or_default();
        let mut gpus = saved.gpus.clone();
        gpus.retain(|it| {
            saved.boot_id == boot_id || pci_directory("/sys".as_ref(), &it.pci).exists()
        });
        Self {
            path,
            boot_id: boot_id.to_owned(),
            gpus,
            saved,
        }
    }

    pub(super) fn gpus(&self) -> &[Gpu] {
        &self.gpus
    }

    /// A GPU that has left the bus stays in the list, as unhealthy, until the next boot.
    pub(super) fn set(&mut self, mut gpus: Vec<Gpu>, saves: bool) {
        let mut lost = std::mem::take(&mut self.gpus);
        lost.retain(|old| {
            self.saved.boot_id == self.boot_id && gpus.iter().all(|it| it.pci != old.pci)
        });
        gpus.extend(lost.into_iter().map(Gpu::into_lost));
        let steady = gpus.iter().map(|it| Gpu {
            used_bytes: 0,
            ..it.clone()
        });
        let new = Saved {
            boot_id: self.boot_id.clone(),
            gpus: steady.collect(),
        };
        self.gpus = gpus;
        if saves && new != self.saved {
            let bytes = serde_json::to_vec(&new).unwrap_or_default();
            match fs::replace(&self.path, &bytes, 0o644, fs::Sync::No) {
                Ok(()) => self.saved = new,
                Err(error) => tracing::debug!(%error, "cannot save the list of GPUs"),
            }
        }
    }
}
