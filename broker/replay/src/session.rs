//! A framework's session with the simulated master. Each call is answered before it returns.

use std::fmt::Display;
use std::sync::Arc;

use mete_broker::event::{Event, StreamId, SubscribeRequest};
use mete_broker::request::{FrameworkAction, Refusal, Reply, Request};
use mete_broker::session::OUTBOX_BYTES;
use mete_broker::session::framework::{FrameworkOutbox, FrameworkQueue};
use mete_broker::session::outbox::{Outbox, Popped, Queue};
use mete_cli::error::{CliError, Outcome};
use mete_model::quota::{Cause, Charge};
use mete_model::{Claim, ClaimId, Code, RolePath, RunId, Span};
use mete_proto::framework::v1::event;
use mete_simulator::scenario::Testbed;
use mete_state::Caller;
use mete_state::command::FrameworkSettings;
use tokio::sync::oneshot;

/// A failure of the simulation, which no input should cause.
pub(crate) fn internal(error: impl Display) -> CliError {
    CliError::new(Code::Internal, format!("the replay failed: {error}"))
}

pub(crate) struct Session {
    pub(crate) testbed: Testbed,
    stream: StreamId,
    outbox: Arc<FrameworkOutbox>,
    /// The header of the last call.
    caller: Caller,
}

impl Session {
    pub(crate) fn open(mut testbed: Testbed, roles: Vec<RolePath>) -> Outcome<Self> {
        let (stream, outbox) = (
            testbed.new_stream(),
            Outbox::new(FrameworkQueue::new(OUTBOX_BYTES)),
        );
        let request = Box::new(SubscribeRequest {
            principal: "simulated".to_owned(),
            name: "batch".to_owned(),
            incarnation: 0,
            resume_revision: 0,
            describe_slots: false,
            settings: FrameworkSettings {
                roles,
                failover_timeout: Some(Span::days(7)),
                ..FrameworkSettings::default()
            },
        });
        let (reply, mut answer) = oneshot::channel();
        testbed
            .send(Event::Subscribe {
                stream,
                request,
                outbox: Arc::clone(&outbox),
                reply,
            })
            .map_err(internal)?;
        let framework = answer.try_recv().map_err(internal)?.map_err(internal)?;
        let caller = Caller {
            framework,
            incarnation: 1,
            call: 0,
            answered: 0,
        };
        Ok(Self {
            testbed,
            stream,
            outbox,
            caller,
        })
    }

    pub(crate) fn call(&mut self, action: FrameworkAction) -> Outcome<Result<Reply, Refusal>> {
        self.caller.answered = self.caller.call;
        self.caller.call += 1;
        let request = Request::Framework {
            caller: self.caller,
            action,
        };
        let (reply, mut answer) = oneshot::channel();
        self.testbed
            .send(Event::Call { request, reply })
            .map_err(internal)?;
        answer.try_recv().map_err(internal)
    }

    pub(crate) fn change_demand(
        &mut self,
        upsert: Vec<Claim>,
        remove: Vec<ClaimId>,
    ) -> Outcome<Result<Reply, Refusal>> {
        let version = self.caller.call + 1;
        self.call(FrameworkAction::UpdateDemand {
            version,
            upsert,
            remove,
        })
    }

    /// Takes the events that have arrived.
    pub(crate) fn events(&mut self) -> Outcome<Vec<event::Event>> {
        let mut events = Vec::new();
        loop {
            match self.outbox.put(Queue::pop) {
                Popped::Item(item) => events.extend(item.map_err(internal)?.event),
                Popped::Soon => {}
                Popped::Empty if self.outbox.put(Queue::take_drained) => {
                    self.testbed
                        .send(Event::StreamDrained {
                            stream: self.stream,
                        })
                        .map_err(internal)?;
                }
                Popped::Empty => return Ok(events),
                Popped::End => return Err(internal("the master closed the event stream")),
            }
        }
    }

    /// The rule that ended or suspended a run, until its end is acknowledged.
    pub(crate) fn cause(&self, run: &RunId) -> Option<Cause> {
        self.testbed.master().read_state(|state| {
            let run = state.run(self.caller.framework, run)?;
            let eviction = run
                .kill
                .as_deref()
                .or(run.suspension.as_ref().map(|it| &it.eviction));
            Some(eviction?.reclaimed?.cause)
        })
    }

    /// What these runs hold together.
    pub(crate) fn held(&self, runs: &[RunId]) -> Charge {
        self.testbed.master().read_state(|state| {
            let mut held = Charge::default();
            let runs = runs.iter();
            for run in runs.filter_map(|id| state.run(self.caller.framework, id)) {
                held.add(&Charge::of(&run.resources));
            }
            held
        })
    }

    /// Why a claim waits, if it does.
    pub(crate) fn reason(&self, claim: &str) -> Option<Code> {
        let reasons = self.testbed.master().leader()?.reasons();
        Some(
            reasons
                .get(self.caller.framework, &ClaimId::new(claim).ok()?)?
                .reason,
        )
    }
}
