//! Resolves a run's images to ids, and pulls them as their pull policy requires.

use std::sync::Arc;

use mete_proto::internal::v1::{ContainerPull, ContainerStep};
use mete_proto::node::v1::RegistryLogin;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::api::AuthConfig;
use super::client::CriError;
use super::progress::ProgressFile;
use super::retry::is_temporary;
use super::run::{Halt, RETRY_INTERVAL, Run};
use super::watchdog;
use crate::runtime::Ending;

/// The login with the longest prefix of the image's name.
fn login_for(image: &str, logins: &[RegistryLogin]) -> Option<AuthConfig> {
    let first = image.split('/').next().unwrap_or_default();
    let has_host = image.contains('/') && first.contains(['.', ':']) || first == "localhost";
    let image = if has_host {
        image.to_owned()
    } else {
        format!("docker.io/{image}")
    };
    let is_for = |login: &&RegistryLogin| {
        let rest = image.strip_prefix(login.registry.trim_end_matches('/'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', ':', '@']))
    };
    let best = logins.iter().filter(is_for);
    let best = best.max_by_key(|login| login.registry.trim_end_matches('/').len())?;
    Some(AuthConfig {
        username: best.username.clone(),
        password: best.password.clone(),
        // containerd takes it for a URL, and drops the login unless that is the very host it calls.
        server_address: String::new(),
        identity_token: best.identity_token.clone(),
    })
}

/// A background pull. Dropping it cancels the pull.
pub(super) struct BackgroundPull {
    fetched: oneshot::Receiver<Result<String, CriError>>,
    _task: JoinSet<()>,
}

impl Run {
    /// Resolves the image of every container that has not started.
    pub(super) async fn find_images(&mut self) -> Result<(), Halt> {
        if self.is_pod() {
            // Each container waits for its own.
            return Ok(());
        }
        let all = self.asked.init.iter().chain(&self.asked.containers);
        let waiting = all.filter(|step| self.begun(&step.name).is_none());
        let steps: Vec<ContainerStep> = waiting.cloned().collect();
        for step in steps {
            self.image_of(&step).await?;
        }
        Ok(())
    }

    /// The id of a container's image. It is cached, because a tag can move.
    pub(super) async fn image_of(&mut self, step: &ContainerStep) -> Result<String, Halt> {
        if let Some(id) = self.images.get(&step.image) {
            return Ok(id.clone());
        }
        let id = self.find_image(step).await?;
        self.images.insert(step.image.clone(), id.clone());
        Ok(id)
    }

    /// Whether an ephemeral container can go on to start. Its image is pulled in the background, so
    /// that the other containers stay supervised.
    pub(super) async fn is_fetched(&mut self, step: &ContainerStep) -> Result<bool, Halt> {
        let (name, image) = (&step.name, &step.image);
        let needs_none = self.begun(name).is_some() || self.images.contains_key(image);
        if needs_none || self.is_put_off(name) {
            return Ok(true);
        }
        let Some(fetching) = self.fetching.get_mut(image) else {
            return match self.known_image(step).await {
                // The start runs into the same error and reports it.
                Ok(Some(_)) | Err(Some(_)) => Ok(true),
                Err(None) => Err(None),
                Ok(None) => self.fetch(image).await.map(|()| false),
            };
        };
        let fetched = match fetching.fetched.try_recv() {
            Ok(fetched) => fetched,
            Err(oneshot::error::TryRecvError::Empty) => return Ok(false),
            Err(oneshot::error::TryRecvError::Closed) => {
                Err(CriError::Unavailable("pull aborted".to_owned()))
            }
        };
        self.fetching.remove(image);
        match fetched {
            Ok(id) => {
                self.images.insert(image.clone(), id);
                Ok(true)
            }
            Err(failed) => {
                let (stage, text) = (format!("pull the image {image}"), failed.to_string());
                let why = Ending::PrepareFailed { stage, text };
                self.put_off(step, &why).await.map(|()| false)
            }
        }
    }

    async fn fetch(&mut self, image: &str) -> Result<(), Halt> {
        let supplies = self.supplies().await?.unwrap_or_default();
        let login = login_for(image, &supplies.logins);
        let (client, sandbox) = (self.client.clone(), self.sandbox.clone());
        let (name, desk) = (image.to_owned(), Arc::clone(&self.desk));
        let (tell, fetched) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(async move {
            // Nobody may want it any more.
            drop(tell.send(client.pull(&name, login, &sandbox).await));
            // Wake the run.
            desk.supply();
        });
        let fetching = BackgroundPull {
            fetched,
            _task: task,
        };
        self.fetching.insert(image.to_owned(), fetching);
        Ok(())
    }

    async fn find_image(&mut self, step: &ContainerStep) -> Result<String, Halt> {
        match self.known_image(step).await? {
            Some(id) => Ok(id),
            None => self.pull(&step.image).await,
        }
    }

    /// The id of a local image that the pull policy accepts; `None` if it must be pulled.
    async fn known_image(&mut self, step: &ContainerStep) -> Result<Option<String>, Halt> {
        let name = step.image.clone();
        self.stage = format!("find the image {name}");
        let known = self.ask(|client| {
            let name = name.clone();
            async move { client.image(&name).await }
        });
        let known = known.await?.map_err(|failed| self.failed(&failed))?;
        let known = known.map(|image| image.id);
        // One that an earlier agent process has fetched for this run is not fetched again.
        let is_begun = !self.progress.begun.is_empty();
        match (known, step.pull()) {
            (Some(id), ContainerPull::Always) if is_begun => Ok(Some(id)),
            (
                Some(id),
                ContainerPull::Missing | ContainerPull::Never | ContainerPull::Unspecified,
            ) => Ok(Some(id)),
            (None, ContainerPull::Never) => Err(Some(Ending::PrepareFailed {
                stage: std::mem::take(&mut self.stage),
                text: "the image is not on this node and its pull policy is never; import the \
                 image or change the policy"
                    .to_owned(),
            })),
            (None | Some(_), _) => Ok(None),
        }
    }

    /// Pulls an image. Temporary errors are retried until the launch timeout.
    async fn pull(&mut self, name: &str) -> Result<String, Halt> {
        self.stage = format!("pull the image {name}");
        let (client, sandbox) = (self.client.clone(), self.sandbox.clone());
        let mut progress = ProgressFile::new(&self.stage, self.asked.log_directory.as_ref());
        let supplies = self.supplies().await?.unwrap_or_default();
        let login = login_for(name, &supplies.logins);
        let mut failures = 0_u32;
        loop {
            let task_left = self.task_left();
            // A cancelled pull leaves layers that the next one reuses.
            let pulled = self.interruptible(Box::pin(async {
                tokio::select! {
                    pulled = client.pull(name, login.clone(), &sandbox) => Some(pulled),
                    () = task_left => None,
                    () = progress.follow(&client) => None,
                }
            }));
            match pulled.await? {
                Some(Ok(id)) => return Ok(id),
                Some(Err(failed)) => {
                    let has_time = watchdog::now(&self.asked) < self.asked.ready_by_ms;
                    let may_pass = failed.is_unavailable() || (has_time && is_temporary(&failed));
                    // A pod's container backs off by itself, so that the others are looked after.
                    if self.is_pod() || !may_pass {
                        return Err(self.failed(&failed));
                    }
                    failures = failures.saturating_add(1);
                    self.back_off(&mut progress, &failed, failures).await?;
                }
                // The task may have exited, and its end does not wait for another image.
                None => {
                    if self.has_task_ended().await? {
                        return Err(None);
                    }
                    self.interruptible(sleep(RETRY_INTERVAL)).await?;
                }
            }
        }
    }

    /// Turns a runtime error into a failure of the current stage.
    pub(super) fn failed(&self, failed: &CriError) -> Halt {
        Some(Ending::PrepareFailed {
            stage: self.stage.clone(),
            text: failed.to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_gets_the_login_that_knows_the_most_of_its_name() {
        let login = |registry: &str| RegistryLogin {
            registry: registry.to_owned(),
            username: registry.to_owned(),
            ..RegistryLogin::default()
        };
        let all = ["docker.io", "reg.example:5000", "reg.example:5000/team/"].map(login);
        for (image, wanted) in [
            ("busybox:1", Some("docker.io")),
            ("library/busybox", Some("docker.io")),
            ("reg.example:5000/team/a:1", Some("reg.example:5000/team/")),
            ("reg.example:5000/teams/a", Some("reg.example:5000")),
            ("reg.example/team/a", None),
        ] {
            let found = login_for(image, &all).map(|login| login.username);
            assert_eq!(found.as_deref(), wanted, "{image}");
        }
    }
}
