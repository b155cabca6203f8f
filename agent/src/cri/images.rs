//! Resolves a run's images to ids, and pulls them as their pull policy requires.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::container::GroupEnd;
use mete_proto::internal::v1::{ContainerPull, ContainerStep};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::api::ContainerState;
use super::client::CriError;
use super::logins::Requester;
use super::progress::ProgressFile;
use super::retry::{back_off, is_temporary};
use super::run::{Halt, RETRY_INTERVAL, Run, at};
use super::{pull, watchdog};
use crate::runtime::{Ending, Stage, StageKind};

/// A background pull. Dropping it cancels the pull.
struct BackgroundPull {
    fetched: oneshot::Receiver<Result<String, CriError>>,
    _task: JoinSet<()>,
}

/// The images of one run.
#[derive(Default)]
pub(super) struct Images {
    /// Resolved ids, by image name.
    ids: BTreeMap<String, String>,
    pulls: BTreeMap<String, BackgroundPull>,
}

impl Images {
    /// Resolves the image of every container that has not started.
    pub(super) async fn resolve_all(&mut self, run: &mut Run) -> Result<(), Halt> {
        if run.state.is_pod() {
            // Each container waits for its own.
            return Ok(());
        }
        let all = run.state.steps();
        let waiting = all.filter(|step| run.state.latest_attempt(&step.name).is_none());
        let steps: Vec<ContainerStep> = waiting.cloned().collect();
        for step in steps {
            self.resolve(run, &step).await?;
        }
        Ok(())
    }

    /// The id of a container's image. It is cached, because a tag can move.
    pub(super) async fn resolve(
        &mut self,
        run: &mut Run,
        step: &ContainerStep,
    ) -> Result<String, Halt> {
        if let Some(id) = self.ids.get(&step.image) {
            return Ok(id.clone());
        }
        let id = match known_image(run, step).await? {
            Some(id) => id,
            None => pull(run, &step.image).await?,
        };
        self.ids.insert(step.image.clone(), id.clone());
        Ok(id)
    }

    /// Pulls an ephemeral container's image in the background, so that the other containers stay
    /// supervised. Returns whether the container can go on to start, or why the pull failed.
    pub(super) async fn prefetch(
        &mut self,
        run: &mut Run,
        step: &ContainerStep,
    ) -> Result<Result<bool, Ending>, Halt> {
        let image = &step.image;
        if run.state.latest_attempt(&step.name).is_some() || self.ids.contains_key(image) {
            return Ok(Ok(true));
        }
        let Some(pull) = self.pulls.get_mut(image) else {
            return match known_image(run, step).await {
                // The start runs into the same error and reports it.
                Ok(Some(_)) | Err(Some(_)) => Ok(Ok(true)),
                Err(None) => Err(None),
                Ok(None) => self.fetch(run, image).await.map(|()| Ok(false)),
            };
        };
        let fetched = match pull.fetched.try_recv() {
            Ok(fetched) => fetched,
            Err(oneshot::error::TryRecvError::Empty) => return Ok(Ok(false)),
            Err(oneshot::error::TryRecvError::Closed) => {
                Err(CriError::Unavailable("pull aborted".to_owned()))
            }
        };
        self.pulls.remove(image);
        if let Ok(id) = &fetched {
            self.ids.insert(image.clone(), id.clone());
        }
        Ok(fetched.map(|_| true).map_err(at(pull_stage(image))))
    }

    /// Forgets an image's id, so that its tag is resolved again.
    pub(super) fn forget(&mut self, image: &str) {
        self.ids.remove(image);
    }

    async fn fetch(&mut self, run: &Run, image: &str) -> Result<(), Halt> {
        let requester = Requester::of(run, image).await?;
        let (name, cx) = (image.to_owned(), Arc::clone(&run.cx));
        let (sender, fetched) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(async move {
            // The receiver may be gone.
            drop(sender.send(pull::with_logins(&cx, &name, &requester).await));
            // Wake the run.
            cx.mailbox.supply();
        });
        let fetching = BackgroundPull {
            fetched,
            _task: task,
        };
        self.pulls.insert(image.to_owned(), fetching);
        Ok(())
    }
}

/// The id of a local image that the pull policy accepts; `None` if it must be pulled.
async fn known_image(run: &mut Run, step: &ContainerStep) -> Result<Option<String>, Halt> {
    let name = step.image.as_str();
    run.set_stage(Stage::new(
        StageKind::FindImage,
        format!("find the image {name}"),
    ));
    let requester = &Requester::of(run, name).await?;
    let known = run.query(|cx| async move { pull::cached(&cx, name, requester).await });
    let known = known.await?;
    if let (Some(id), ContainerPull::Never) = (&known, step.pull()) {
        // Such tasks could not pull it again.
        run.cx.shared.images.forget(id);
    }
    // One that an earlier agent process has fetched for this run is not fetched again.
    let has_started = !run.state.progress().begun.is_empty();
    match (known, step.pull()) {
        (Some(id), ContainerPull::Always) if has_started => Ok(Some(id)),
        (Some(id), ContainerPull::Missing | ContainerPull::Never | ContainerPull::Unspecified) => {
            Ok(Some(id))
        }
        (None, ContainerPull::Never) => Err(Some(Ending::PrepareFailed {
            stage: run.stage().clone(),
            text: "the image is not on this node, or is private to another user, and its pull \
                   policy is never; import the image or change the policy"
                .to_owned(),
        })),
        (None | Some(_), _) => Ok(None),
    }
}

fn pull_stage(image: &str) -> Stage {
    Stage::new(StageKind::PullImage, format!("pull the image {image}"))
}

/// Pulls an image. Temporary errors are retried until the launch timeout.
async fn pull(run: &mut Run, name: &str) -> Result<String, Halt> {
    run.set_stage(pull_stage(name));
    let cx = Arc::clone(&run.cx);
    let mut progress = ProgressFile::new(
        run.stage().as_str(),
        run.state.spec().log_directory.as_ref(),
    );
    let requester = Requester::of(run, name).await?;
    let mut failures = 0_u32;
    loop {
        let task_left = task_left(run);
        // A cancelled pull leaves layers that the next one reuses.
        let pulled = run.interruptible(Box::pin(async {
            tokio::select! {
                pulled = pull::with_logins(&cx, name, &requester) => Some(pulled),
                () = task_left => None,
                () = progress.follow(&cx.client) => None,
            }
        }));
        match pulled.await? {
            Some(Ok(id)) => return Ok(id),
            Some(Err(failed)) => {
                let has_time = watchdog::now(run.state.spec()) < run.state.spec().ready_by_ms;
                let may_retry = failed.is_unavailable() || (has_time && is_temporary(&failed));
                // A pod's container backs off by itself, so that the others stay supervised.
                if run.state.is_pod() || !may_retry {
                    return Err(run.failed(&failed));
                }
                failures = failures.saturating_add(1);
                back_off(run, &mut progress, &failed, failures).await?;
            }
            // The task may have exited, and its end does not wait for another image.
            None => {
                if has_task_ended(run).await? {
                    return Err(None);
                }
                run.interruptible(sleep(RETRY_INTERVAL)).await?;
            }
        }
    }
}

/// The id of the container whose exit ends the run. A pod has none.
fn task(run: &Run) -> Option<String> {
    let is_task = run.state.group().end == GroupEnd::First;
    let task = run.state.spec().containers.first().filter(|_| is_task)?;
    run.state.id_of(&task.name)
}

/// Waits until the task is no longer listed as running; forever if it has not started.
fn task_left(run: &Run) -> impl Future<Output = ()> + Send + use<> {
    let (task, mut listings) = (task(run), run.cx.shared.listings.clone());
    async move {
        let Some(task) = task else {
            return std::future::pending().await;
        };
        let runs = Some(ContainerState::ContainerRunning);
        let left = listings.wait_for(|listing| listing.get(&task).copied() != runs);
        let _with_the_agent = left.await.map(drop);
    }
}

async fn has_task_ended(run: &mut Run) -> Result<bool, Halt> {
    match task(run) {
        Some(task) => run.has_ended(&task).await,
        None => Ok(false),
    }
}
