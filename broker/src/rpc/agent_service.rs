//! The `mete.agent.v1` service: one bidirectional stream per agent. Incoming messages go to the
//! event loop, and outgoing ones come from the agent's outbox.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mete_allocator::view::ImageId;
use mete_client::Caller;
use mete_model::{AgentId, Code, FrameworkId, NodeKey, Status as RunStatus};
use mete_proto::agent::v1 as wire;
use mete_proto::agent::v1::agent_service_server::AgentService;
use mete_proto::convert::{
    At, Faults, read_inventory, read_phase, read_run_ref, read_status, read_text, whole,
};
use mete_state::command::{AdmitAgent, HeldRun};
use tokio::sync::SemaphorePermit;
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use super::{recall, status};
use crate::event::{Event, LinkId};
use crate::handle::Handle;
use crate::leader::agents::end_outbox;
use crate::request::Refusal;
use crate::security::objects;
use crate::session::OUTBOX_BYTES;
use crate::session::agent::{AgentOutbox, AgentQueue};
use crate::session::outbox::{Outbox, Reader};

/// Statuses in one message.
const MAX_STATUSES: usize = 20_000;

/// Further loads in one report are ignored.
const MAX_GPU_LOADS: usize = 1_024;
const MAX_IMAGES: usize = 256;

/// Runs of one agent.
const MAX_RUNS: usize = 100_000;

const MAX_PROBLEMS: usize = 8;
const MAX_PROBLEM_CHARS: usize = 500;

/// The service.
#[derive(Clone, Debug)]
pub struct Agents {
    handle: Handle,
}

impl Agents {
    /// Creates the service.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self { handle }
    }
}

type Messages = Pin<Box<dyn Stream<Item = Result<wire::MasterMessage, Status>> + Send>>;

#[tonic::async_trait]
impl AgentService for Agents {
    type LinkStream = Messages;

    async fn link(
        &self,
        request: Request<Streaming<wire::AgentMessage>>,
    ) -> Result<Response<Messages>, Status> {
        self.handle.wait_to_lead().await?;
        let (caller, mut incoming) = (Caller::of(&request), request.into_inner());
        let (mut hello, turn) = receive_hello_with_permit(&self.handle, &mut incoming).await?;
        let problems = read_problems(&std::mem::take(&mut hello.problems));
        let recalls_ends = hello.recalls_ends;
        let mut hello = read_hello(hello).map_err(|faults| status::invalid(&faults))?;
        if caller.rights().is_some() {
            objects::check_hello(&self.handle.state(), &caller, &hello)?;
        }
        let recall = if recalls_ends {
            recall::add_missing(&self.handle.state(), &mut hello)
        } else {
            Vec::new()
        };
        let outbox = Outbox::new(AgentQueue::new(OUTBOX_BYTES));
        let (link, listener) = self.handle.new_link();
        let reader = outbox.reader(listener);
        self.handle
            .attach_agent(link, hello, problems, Arc::clone(&outbox))
            .await?;
        drop(turn);
        let handle = self.handle.clone();
        Ok(Response::new(Box::pin(AgentStream {
            incoming: Some(Box::pin(receive_messages(incoming, link, outbox, handle))),
            outgoing: reader,
            recall,
        })))
    }
}

/// How long an agent may hold a registration permit before its hello is complete.
const HELLO_PERMIT_TIMEOUT: Duration = Duration::from_millis(100);

/// Reads the hello under a registration permit. A slow agent gives the permit up meanwhile.
async fn receive_hello_with_permit<'a>(
    handle: &'a Handle,
    incoming: &mut Streaming<wire::AgentMessage>,
) -> Result<(wire::Hello, Option<SemaphorePermit<'a>>), Status> {
    let turn = handle.registration_permit().await;
    let mut receiving = std::pin::pin!(receive_hello(incoming));
    if let Ok(hello) = tokio::time::timeout(HELLO_PERMIT_TIMEOUT, &mut receiving).await {
        return Ok((hello?, turn));
    }
    drop(turn);
    let hello = receiving.await?;
    Ok((hello, handle.registration_permit().await))
}

/// The hello, with the runs of all pages that came before it.
async fn receive_hello(
    incoming: &mut Streaming<wire::AgentMessage>,
) -> Result<wire::Hello, Status> {
    use wire::agent_message::Message;
    let mut runs: Vec<wire::HeldRun> = Vec::new();
    loop {
        let Some(message) = incoming.message().await? else {
            let fault = "the stream ended before the hello";
            return Err(status::invalid_field("hello", fault));
        };
        match message.message {
            Some(Message::Hello(mut hello)) => {
                runs.append(&mut hello.runs);
                return Ok(wire::Hello { runs, ..hello });
            }
            Some(Message::HeldRuns(mut page)) => {
                runs.append(&mut page.runs);
                if runs.len() > MAX_RUNS {
                    let fault = format!("exceeds the limit of {MAX_RUNS} runs");
                    return Err(status::invalid_field("held_runs", fault));
                }
            }
            Some(
                Message::Statuses(_)
                | Message::Beacon(_)
                | Message::Inventory(_)
                | Message::Health(_)
                | Message::GpuLoads(_)
                | Message::Images(_)
                | Message::Goodbye(_),
            )
            | None => {
                let fault = "the first message of the stream must be a hello, after pages of \
                             held runs if there are any";
                return Err(status::invalid_field("hello", fault));
            }
        }
    }
}

/// Receives the agent's messages until its side closes. Returns the error that ended it.
async fn receive_messages(
    mut incoming: Streaming<wire::AgentMessage>,
    link: LinkId,
    outbox: Arc<AgentOutbox>,
    handle: Handle,
) -> Result<(), Status> {
    while let Some(message) = incoming.message().await? {
        let Some(message) = message.message else {
            // A message of a newer agent that this release does not know.
            continue;
        };
        if let wire::agent_message::Message::Beacon(beacon) = &message
            && let Some(load) = beacon.load
        {
            let event = Event::AgentLoad { link, load };
            handle.send_with_backpressure(event).await?;
        }
        let Some(event) = read_message(link, message)? else {
            // A stream that the master ends does not count as flapping.
            end_outbox(
                &outbox,
                &Refusal::new(Code::AgentUnavailable, "the agent is shutting down"),
            );
            break;
        };
        handle.send_with_backpressure(event).await?;
    }
    Ok(())
}

/// `None` for the agent's goodbye.
fn read_message(
    link: LinkId,
    message: wire::agent_message::Message,
) -> Result<Option<Event>, Status> {
    use wire::agent_message::Message;
    let invalid = |faults: Faults| status::invalid(&faults);
    Ok(Some(match message {
        Message::Goodbye(_) => return Ok(None),
        Message::GpuLoads(wire::GpuLoads { loads }) => Event::AgentGpuLoads {
            link,
            loads: loads.into_iter().take(MAX_GPU_LOADS).collect(),
        },
        Message::Images(wire::Images { names }) => Event::AgentImages {
            link,
            images: names
                .iter()
                .take(MAX_IMAGES)
                .map(|it| ImageId::of(it))
                .collect(),
        },
        Message::Health(health) => {
            let devices = health.devices.unwrap_or_default();
            Event::AgentHealth {
                link,
                problems: read_problems(&health.problems),
                deactivation: read_problems(health.deactivation.as_slice()).pop(),
                devices: wire::DeviceReport {
                    problems: read_problems(&devices.problems),
                    withheld: read_problems(&devices.withheld),
                },
            }
        }
        Message::Hello(_) => {
            return Err(status::invalid_field(
                "hello",
                "was sent twice; open a new stream instead",
            ));
        }
        Message::HeldRuns(_) => {
            return Err(status::invalid_field(
                "held_runs",
                "must come before the hello; open a new stream instead",
            ));
        }
        Message::Statuses(statuses) => Event::AgentStatuses {
            link,
            statuses: read_statuses(statuses).map_err(invalid)?,
        },
        Message::Beacon(beacon) => Event::AgentBeacon {
            link,
            progress: beacon.progress,
        },
        Message::Inventory(inventory) => {
            let at = At::root("inventory");
            let read = whole(|faults| read_inventory(Some(inventory), at, faults));
            Event::AgentInventory {
                link,
                inventory: Box::new(read.map_err(invalid)?),
            }
        }
    }))
}

/// Truncates instead of refusing, so that a long report cannot disconnect a node.
fn read_problems(problems: &[String]) -> Vec<String> {
    let printable = |text: &String| {
        text.chars()
            .filter(|it| !it.is_control())
            .take(MAX_PROBLEM_CHARS)
            .collect()
    };
    problems.iter().take(MAX_PROBLEMS).map(printable).collect()
}

fn read_statuses(statuses: wire::Statuses) -> Result<Vec<(FrameworkId, RunStatus)>, Faults> {
    whole(|faults| {
        let list = At::root("statuses");
        let count = statuses.statuses.len();
        if count > MAX_STATUSES {
            let fault = format_args!("has {count} items, above the limit of {MAX_STATUSES}");
            faults.add(list, fault);
            return None;
        }
        let mut read = Vec::with_capacity(count);
        for (index, status) in statuses.statuses.into_iter().enumerate() {
            read.extend(read_status(status, list.index(index), faults));
        }
        Some(read)
    })
}

fn read_hello(hello: wire::Hello) -> Result<AdmitAgent, Faults> {
    whole(|faults| {
        let node_key: Option<NodeKey> = hello
            .node_key
            .parse()
            .map_err(|error| faults.add(At::root("node_key"), error))
            .ok();
        let node_name = read_text(hello.node_name, 253, At::root("node_name"), faults);
        let inventory = read_inventory(hello.inventory, At::root("inventory"), faults);
        let held = read_held(hello.runs, faults);
        Some(AdmitAgent {
            // The leader looks the id up or assigns one.
            agent: AgentId(Uuid::nil()),
            node_key: node_key?,
            node_name: node_name?,
            inventory: inventory?,
            held: held?,
        })
    })
}

fn read_held(runs: Vec<wire::HeldRun>, faults: &mut Faults) -> Option<Vec<HeldRun>> {
    let list = At::root("runs");
    if runs.len() > MAX_RUNS {
        let fault = format_args!("has {} items, above the limit of {MAX_RUNS}", runs.len());
        faults.add(list, fault);
        return None;
    }
    let mut held: BTreeMap<(FrameworkId, mete_model::RunId), HeldRun> = BTreeMap::new();
    for (index, run) in runs.into_iter().enumerate() {
        let at = list.index(index);
        let name = read_run_ref(run.run, at.field("run"), faults);
        let phase = read_phase(run.phase, at.field("phase"), faults);
        if let (Some((framework, id)), Some(phase)) = (name, phase) {
            let last_sequence = run.last_sequence;
            let run = HeldRun {
                framework,
                run: id.clone(),
                phase,
                last_sequence,
            };
            if held.insert((framework, id), run).is_some() {
                faults.add(at.field("run"), "is listed more than once");
            }
        }
    }
    Some(held.into_values().collect())
}

type ReceiveFuture = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;

/// Both directions of one stream as one: it ends when either does, and needs no task of its own.
struct AgentStream {
    incoming: Option<ReceiveFuture>,
    outgoing: Reader<AgentQueue>,
    /// To be added to the welcome.
    recall: Vec<wire::HeldRun>,
}

impl Stream for AgentStream {
    type Item = Result<wire::MasterMessage, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(incoming) = &mut self.incoming
            && let Poll::Ready(ended) = incoming.as_mut().poll(context)
        {
            self.incoming = None;
            return Poll::Ready(match ended {
                Ok(()) => None,
                Err(status) => Some(Err(status)),
            });
        }
        if self.incoming.is_none() {
            return Poll::Ready(None);
        }
        let mut next = Pin::new(&mut self.outgoing).poll_next(context);
        if let Poll::Ready(Some(Ok(sent))) = &mut next
            && let Some(wire::master_message::Message::Welcome(welcome)) = &mut sent.message
        {
            welcome.recall = std::mem::take(&mut self.recall);
        }
        next
    }
}
