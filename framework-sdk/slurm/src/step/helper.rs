//! The helper process: answers the requests of `srun` on its stdin and stdout.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use mete_batch::step_helper::{self, Sender};
use mete_batch::submit::export::environment;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::placement::{self, ALLOCATION, Demand};
use super::registry::{Registry, Reservation};
use super::streams::{reader, writer};
use super::tasks::{Tasks, signal_descendants};
use super::wire::{Event, Reply, Request};

const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const MAX_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The variables that describe a run rather than its job, without `SLURM_`.
const RUN_VARIABLES: [&str; 11] = [
    "CPUS_ON_NODE",
    "GPUS_ON_NODE",
    "JOB_GPUS",
    "NODEID",
    "PROCID",
    "LOCALID",
    "GTIDS",
    "TASK_PID",
    "PRIO_PROCESS",
    "TOPOLOGY_ADDR",
    "TOPOLOGY_ADDR_PATTERN",
];

struct Helper {
    registry: Registry,
    replies: Sender,
    tasks: Option<Tasks>,
    hold: Option<pipe::Receiver>,
}

/// Runs until `srun` disconnects.
pub(super) async fn serve(registry: Registry) -> io::Result<()> {
    let mut children = signal(SignalKind::child())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // A handler also keeps the tasks from inheriting that a shell ignores the signal.
    for other in [
        Signal::HUP,
        Signal::INT,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
    ] {
        drop(signal(SignalKind::from_raw(other.as_raw()))?);
    }
    let mut stdin = BufReader::new(reader(io::stdin().as_fd().try_clone_to_owned()?)?);
    let replies = Sender::new(writer(io::stdout().as_fd().try_clone_to_owned()?)?);
    let (received, mut requests) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok(frame) = step_helper::receive::<Request>(&mut stdin).await
            && received.send(frame).await.is_ok()
        {}
    });
    let mut helper = Helper {
        registry,
        replies,
        tasks: None,
        hold: None,
    };
    let mut is_stopping = false;
    loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => {
                if helper.hold.is_some() {
                    return Ok(());
                }
                is_stopping = true;
                helper.replies.send(&Reply::Event(Event::Stopping));
            }
            _ = children.recv() => {}
            request = requests.recv() => match request {
                None | Some((Request::Close, _)) => return Ok(()),
                Some((Request::Stop, _)) if !is_stopping => {
                    is_stopping = true;
                    signal_descendants(Signal::TERM);
                }
                Some((request, bytes)) => {
                    if let Err(error) = helper.handle(request, bytes) {
                        helper.replies.send(&Reply::Failed(error.to_string()));
                    }
                }
            },
        }
        if let Some(tasks) = &mut helper.tasks {
            tasks.reap(is_stopping);
        }
    }
}

impl Helper {
    fn handle(&mut self, request: Request, bytes: Vec<u8>) -> io::Result<()> {
        match (request, &mut self.tasks) {
            (Request::Describe, _) => {
                let mut variables = environment();
                variables.retain(|name, _| match name.strip_prefix("SLURM_") {
                    Some(name) => !RUN_VARIABLES.contains(&name),
                    None => name == ALLOCATION,
                });
                self.replies.send(&Reply::Variables(variables));
            }
            (Request::Hold, _) => self.hold = Some(self.registry.hold()?),
            (Request::Release(code), _) => self.registry.release(code)?,
            (Request::List, _) => self.replies.send(&Reply::Steps(self.registry.list()?)),
            (Request::SignalSteps { step, signal }, _) => {
                let mut steps = self.registry.list()?;
                steps.retain(|it| {
                    step.is_none_or(|id| id == it.id) && self.registry.signal(it.id, signal)
                });
                self.replies.send(&Reply::Steps(steps));
            }
            (Request::Reserve { name, demand }, _) => {
                let (registry, replies) = (self.registry.clone(), self.replies.clone());
                tokio::spawn(async move {
                    if let Err(error) = reserve(&registry, &name, &demand, &replies).await {
                        replies.send(&Reply::Failed(error.to_string()));
                    }
                });
            }
            (Request::Launch(launch), None) => {
                self.tasks = Some(Tasks::start(*launch, &self.replies)?)
            }
            (Request::Input, Some(tasks)) => tasks.streams.input(bytes),
            (Request::Resize(size), Some(tasks)) => tasks.streams.resize(size),
            (Request::Signal(number), Some(tasks)) => tasks.signal(number),
            (Request::Mpi(message), Some(tasks)) => tasks.mpi.receive(message),
            _ => {}
        }
        Ok(())
    }
}

/// Waits for the step's resources, then holds them and relays the signals that address the step.
async fn reserve(
    registry: &Registry,
    name: &str,
    demand: &Demand,
    replies: &Sender,
) -> io::Result<()> {
    let nodes = placement::nodes(&environment()).map_err(io::Error::other)?;
    demand.check(&nodes).map_err(io::Error::other)?;
    let mut interval = MIN_RETRY_INTERVAL;
    let Reservation {
        id,
        shares,
        mut signals,
    } = loop {
        if let Some(reservation) = registry.reserve(name, demand, &nodes)? {
            break reservation;
        }
        if interval == MIN_RETRY_INTERVAL {
            replies.send(&Reply::Busy);
        }
        tokio::time::sleep(interval).await;
        interval = (interval * 5 / 4).min(MAX_RETRY_INTERVAL);
    };
    replies.send(&Reply::Reserved { id, shares });
    loop {
        let number = signals.read_u8().await?;
        replies.send(&Reply::Event(Event::Signalled(number)));
    }
}
