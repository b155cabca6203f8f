//! The helper process: answers the requests of `srun`.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use mete_jobs::step_helper::{self, Sender};
use mete_jobs::submit::export::environment;
use mete_model::task::StepState;
use mete_proto::exec::{SLURM_VERSION, STEPS, STOP_CAUSE};
use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::placement::{self, ALLOCATION, Demand};
use super::registry::{Registry, Reservation};
use super::shim::Shim;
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
    /// Holds the step's resources.
    reservation: JoinSet<()>,
}

/// A handler also keeps the tasks from inheriting that a shell ignores the signal.
pub(super) fn ignore_signals() -> io::Result<()> {
    let all = [
        Signal::HUP,
        Signal::INT,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
    ];
    all.into_iter()
        .try_for_each(|it| signal(SignalKind::from_raw(it.as_raw())).map(drop))
}

/// Serves a caller on stdin and stdout.
pub(super) async fn serve_stdio(registry: Registry) -> io::Result<()> {
    let requests = reader(io::stdin().as_fd().try_clone_to_owned()?)?;
    let replies = Sender::new(writer(io::stdout().as_fd().try_clone_to_owned()?)?);
    serve(registry, requests, replies, &watch::Sender::new(false)).await
}

/// Runs until `srun` disconnects. Sets `is_over` when the job is stopping and no task is left.
pub(super) async fn serve(
    registry: Registry,
    requests: impl AsyncRead + Send + Unpin + 'static,
    replies: Sender,
    is_over: &watch::Sender<bool>,
) -> io::Result<()> {
    let mut children = signal(SignalKind::child())?;
    let mut terminate = signal(SignalKind::terminate())?;
    ignore_signals()?;
    let mut stdin = BufReader::new(requests);
    let (received, mut requests) = mpsc::channel(1);
    mete_client::spawn(async move {
        while let Ok(frame) = step_helper::receive::<Request>(&mut stdin).await
            && received.send(frame).await.is_ok()
        {}
    });
    let mut helper = Helper {
        registry,
        replies,
        tasks: None,
        hold: None,
        reservation: JoinSet::new(),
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
                let cause = stop_cause().unwrap_or_default();
                helper.replies.send_bytes(&Reply::Event(Event::Stopping), &cause, None);
            }
            _ = children.recv() => {}
            request = requests.recv() => match request {
                None | Some((Request::Close, _)) => break,
                Some((Request::Stop, _)) if !is_stopping => {
                    is_stopping = true;
                    signal_descendants(Signal::TERM);
                    // The job may be suspended.
                    signal_descendants(Signal::CONT);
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
        is_over.send_replace(is_stopping && helper.tasks.as_ref().is_none_or(Tasks::have_ended));
    }
    drop(helper.tasks);
    helper.reservation.shutdown().await;
    Ok(())
}

fn stop_cause() -> Option<Vec<u8>> {
    std::fs::read(Path::new(&std::env::var_os(STEPS)?).with_file_name(STOP_CAUSE)).ok()
}

impl Helper {
    fn handle(&mut self, request: Request, bytes: Vec<u8>) -> io::Result<()> {
        match (request, &mut self.tasks) {
            (Request::Describe, _) => {
                let mut variables = environment();
                variables.retain(|name, _| match name.strip_prefix("SLURM_") {
                    Some(name) => !RUN_VARIABLES.contains(&name),
                    None => name == ALLOCATION || name == SLURM_VERSION,
                });
                self.replies.send(&Reply::Variables(variables));
            }
            (Request::Hold, _) => self.hold = Some(self.registry.hold()?),
            (Request::Release(code), _) => self.registry.release(code)?,
            (
                Request::SignalSteps {
                    step,
                    signal,
                    script,
                },
                _,
            ) => {
                let mut steps = self.registry.list()?;
                // The script's trap must run before it sees a step end.
                let shim = script.then(Shim::connect).flatten();
                let is_all = shim
                    .map(|it| it.signal_script(signal))
                    .transpose()?
                    .is_some();
                steps.retain(|it| {
                    step.is_none_or(|id| id == it.id) && self.registry.signal(it.id, signal)
                });
                self.replies.send(&if is_all {
                    Reply::SignalledAll
                } else {
                    Reply::Steps(steps)
                });
            }
            (
                Request::Reserve {
                    name,
                    demand,
                    mut more,
                },
                _,
            ) => {
                more.insert(0, demand);
                let (registry, replies) = (self.registry.clone(), self.replies.clone());
                self.reservation.spawn(async move {
                    if let Err(error) = reserve(&registry, &name, &more, &replies).await {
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
            (Request::TimedOut, Some(tasks)) => tasks.outcome.stop = Some(StepState::Timeout),
            (Request::Mpi(message), Some(tasks)) => tasks.mpi.receive(message),
            (Request::X11(message), Some(Tasks { x11: Some(it), .. })) => {
                it.tunnel.receive(message, bytes);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Waits for the step's resources, then holds them and relays the signals that address the step.
async fn reserve(
    registry: &Registry,
    name: &str,
    demands: &[Demand],
    replies: &Sender,
) -> io::Result<()> {
    let nodes = placement::nodes(&environment()).map_err(io::Error::other)?;
    demands
        .iter()
        .try_for_each(|it| it.check(&nodes))
        .map_err(io::Error::other)?;
    let mut interval = MIN_RETRY_INTERVAL;
    let Reservation {
        id,
        shares,
        mut signals,
    } = loop {
        if let Some(reservation) = registry.reserve(name, demands, &nodes)? {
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
