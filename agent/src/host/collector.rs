//! Schedules garbage collection: task directories by age, and task data and images under disk
//! pressure.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_model::Span;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::disk_space::DiskSpace;
use super::health::{Health, Source};
use super::pressure::Pressure;
use super::sweep;
use crate::config::DiskThresholds;
use crate::cri::CriRuntime;
use crate::driver::{self, Query};
use crate::task_dir::run_name;

const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
const TASK_INTERVAL: Duration = Duration::from_millis(250);
const IMAGE_INTERVAL: Duration = Duration::from_secs(5);
const LEDGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Unless the disk is full, a recently used image stays, so that not every task pulls it again.
const MIN_IMAGE_IDLE: Span = Span::minutes(2);

pub(super) struct Collector {
    pub(super) home: PathBuf,
    pub(super) keep: Span,
    pub(super) thresholds: DiskThresholds,
    pub(super) queries: mpsc::Sender<Query>,
    pub(super) containers: CriRuntime,
}

impl Collector {
    /// Never returns.
    pub(super) async fn run(&self, health: &Health) {
        tokio::join!(
            self.expire_tasks(),
            // Apart, so that measuring many files does not delay the answer to a flood of output.
            self.collect_tasks(DiskSpace::needs_collection, Pressure::collect_files),
            self.collect_tasks(DiskSpace::lacks_room_for_output, Pressure::collect_output),
            self.collect_images(health)
        );
    }

    async fn known_runs(&self) -> Option<BTreeSet<String>> {
        let rows = driver::ledger(&self.queries).await?.rows;
        Some(
            rows.iter()
                .map(|row| run_name(&row.key).as_str().to_owned())
                .collect(),
        )
    }

    async fn space(&self, path: &Path) -> Option<DiskSpace> {
        let (path, thresholds) = (path.to_owned(), self.thresholds);
        spawn_blocking(move || DiskSpace::read(&path, thresholds))
            .await
            .ok()?
            .ok()
    }

    async fn expire_tasks(&self) {
        while let Some(known) = self.known_runs().await {
            let (home, keep) = (self.home.clone(), self.keep);
            if let Ok(removed @ 1..) =
                spawn_blocking(move || sweep::sweep(&home, keep, &known)).await
            {
                tracing::info!(removed, "removed old task directories");
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }

    async fn collect_tasks(
        &self,
        is_short: fn(&DiskSpace) -> bool,
        collect: fn(&Pressure) -> usize,
    ) {
        loop {
            sleep(TASK_INTERVAL).await;
            if !self.space(&self.home).await.is_some_and(|it| is_short(&it)) {
                continue;
            }
            // The loop may itself be waiting for space. End files alone then tell what has finished.
            let known = timeout(LEDGER_TIMEOUT, self.known_runs())
                .await
                .ok()
                .flatten();
            let pressure = Pressure {
                home: self.home.clone(),
                thresholds: self.thresholds,
                known,
            };
            let started_at = Instant::now();
            match spawn_blocking(move || collect(&pressure)).await {
                Ok(tasks @ 1..) => {
                    tracing::info!(target: "mete::event", kind = "tasks_collected", tasks, "disk pressure: collected the data of tasks")
                }
                // Limits the cost of scanning while other data causes the pressure.
                _ => sleep(started_at.elapsed() * 10).await,
            }
        }
    }

    async fn collect_images(&self, health: &Health) {
        loop {
            health.set(Source::ImageDisk, self.free_image_disk().await);
            sleep(IMAGE_INTERVAL).await;
        }
    }

    /// Returns the problem that remains, unless it is that of the state directory's disk.
    async fn free_image_disk(&self) -> Option<String> {
        let path = self.containers.image_directory().await?;
        loop {
            let space = self.space(&path).await?;
            let min_idle = if space.is_full() {
                Span::ZERO
            } else {
                MIN_IMAGE_IDLE
            };
            if !space.needs_collection() || !self.containers.collect_image(min_idle).await {
                let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
                return space
                    .problem(&path)
                    .filter(|_| device(&path) != device(&self.home));
            }
        }
    }
}
