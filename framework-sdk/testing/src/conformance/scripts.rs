//! The fault scripts of the conformance suite.

use std::time::Duration;

use mete_sdk::Code;

use super::{CONVERGE_TIMEOUT, CPUS, Failures, NODES, Process, Trial};
use crate::faults::{Method, Resumes};

/// Calls that launch: on offers, and without.
const LAUNCHES: [Method; 2] = [Method::Accept, Method::Grant];

fn each_launch(mut inject: impl FnMut(Method)) {
    for method in LAUNCHES {
        inject(method);
    }
}

/// Calls that change something.
const LOGGED: [Method; 7] = [
    Method::UpdateDemand,
    Method::Accept,
    Method::Grant,
    Method::Decline,
    Method::Kill,
    Method::StoreWrite,
    Method::Acknowledge,
];

macro_rules! scripts {
    ($($(#[$doc:meta])* $name:ident $text:literal;)*) => {
        /// A fault scenario.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Script {$($(#[$doc])* $name,)*}

        /// All fault scripts.
        pub const SCRIPTS: &[Script] = &[$(Script::$name,)*];

        impl Script {
            /// A description of the scenario.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {$(Self::$name => $text,)*}
            }
        }
    };
}

scripts! {
    /// The baseline, with no faults.
    Nothing "nothing goes wrong";
    /// Power cut before any offer.
    LeaderDiesEarly "the leader dies before the first offer";
    /// Power cut while tasks run.
    LeaderDiesRunning "the leader dies while tasks run";
    /// Three power cuts in a row.
    LeaderDiesThrice "the leader dies three times";
    /// Power cut while status updates are unacknowledged.
    LeaderDiesUnacknowledged "the leader dies before terminal updates are acknowledged";
    /// No master for longer than the agents' heartbeat timeout.
    NoLeaderForLong "there is no leader for a minute";
    /// The stream ends before any offer.
    StreamDropsEarly "the stream drops before the first offer";
    /// The stream ends while tasks run.
    StreamDropsRunning "the stream drops while tasks run";
    /// The stream ends repeatedly.
    StreamDropsOften "the stream drops ten times";
    /// A 30 s network partition while tasks run.
    Silence "the network is silent for half a minute";
    /// Two demand updates are lost before they reach the master.
    DemandRequestLost "a claim update request is lost";
    /// The replies to two demand updates are lost.
    DemandReplyLost "the reply to a claim update is lost";
    /// Two accepts or grants are lost before they reach the master.
    AcceptRequestLost "a launch request is lost";
    /// The replies to two accepts or grants are lost.
    AcceptReplyLost "the reply to a launch is lost";
    /// Every accept and grant reaches the master twice.
    AcceptTwice "every launch arrives twice";
    /// The reply to an accept is lost together with the leader.
    AcceptReplyLostWithLeader "the leader dies after a launch whose reply is lost";
    /// The master applies acknowledgements, but its replies are lost.
    AcknowledgeReplyLost "the reply to an acknowledgement is lost";
    /// Acknowledgements are lost before they reach the master.
    AcknowledgeRequestLost "an acknowledgement request is lost";
    /// Acknowledgements are delayed, so status updates are resent meanwhile.
    AcknowledgeSlow "acknowledgements take five seconds";
    /// Every status update is delivered twice.
    UpdatesTwice "every status comes twice";
    /// Old status updates are replayed, including those of ended and forgotten runs.
    UpdatesReplayed "all earlier statuses are replayed, late and out of order";
    /// Status updates are delayed, so offers, rescinds and a leader crash may overtake them.
    UpdatesLate "statuses come ten seconds late";
    /// Status updates arrive twice and again in the snapshot.
    UpdatesTwiceAndDrops "every status comes twice and the stream drops";
    /// Acknowledgements are refused with various codes and must be retried.
    AcknowledgeRefused "acknowledgements are refused with various error codes";
    /// Calls are refused with `BUSY`, have no effect and must be retried.
    Busy "the broker briefly refuses each kind of call with BUSY";
    /// All calls of a method are refused for a while. Later calls must not overtake them.
    BusyForLong "the broker keeps refusing accepts and claim updates with BUSY";
    /// The master cannot write its log from the start.
    DiskFullEarly "the disk of the master is full at the start";
    /// The master cannot write its log while tasks run, not even their terminal updates.
    DiskFullRunning "the disk of the master is full while tasks run";
    /// Reconnections receive only the changes.
    Resumed "the stream drops ten times and is resumed with changes only";
    /// Reconnections alternate between changes and full snapshots.
    ResumedAndNot "the stream drops and resumes alternately with deltas and full snapshots";
    /// All offers are rescinded repeatedly.
    OffersRescinded "all offers are rescinded again and again";
    /// The framework crashes after declaring its claims, before it launches.
    ProcessDiesEarly "the framework's process dies after declaring its claims";
    /// The framework crashes after launching.
    ProcessDiesRunning "the framework's process dies while its tasks run";
    /// The framework and the leader crash together.
    ProcessAndLeaderDie "process and leader die together";
    /// A second process of the framework supersedes the first.
    NewerProcess "a newer process takes over while the older one lives";
    /// The superseded process is partitioned during the takeover and must do no harm.
    NewerProcessUnheard "a newer process takes over and the older one is not notified";
    /// Many faults combined, with restarts of the framework.
    Everything "the process restarts amid other faults";
    /// `update` returns errors, so the updates are redelivered.
    UpdateFails "the update handler fails three times";
    /// `update` panics. Tasks must keep running.
    UpdatePanics "the update handler panics";
    /// `offers` returns an error. The resources must be offered again.
    OffersFail "the offers handler fails";
    /// `offers` panics. The launches that it recorded must not be sent.
    OffersPanic "the offers handler panics after choosing launches";
    /// `connected` returns errors. No other event may be delivered until it succeeds.
    ConnectedFails "the connected handler fails three times";
    /// The nodes restart empty, and their tasks are reported as `Lost`.
    NodeLost "a node loses everything and comes back empty";
    /// An owner preempts all tasks and then releases the resources.
    Reclaimed "a role with a guarantee preempts all tasks, then releases the resources";
    /// The reply to a teardown is lost, so the call is retried.
    TeardownReplyLost "the reply to a teardown is lost";
}

impl Script {
    /// The script's name on the command line, such as `leader-dies-early`.
    #[must_use]
    pub fn id(self) -> String {
        let mut id = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !id.is_empty() {
                id.push('-');
            }
            id.push(letter.to_ascii_lowercase());
        }
        id
    }

    /// Whether the framework must converge under the script's rules. These scripts return before
    /// the calls that they affect are made.
    pub(super) fn keeps_faults(self) -> bool {
        matches!(
            self,
            Self::DemandRequestLost
                | Self::DemandReplyLost
                | Self::AcceptRequestLost
                | Self::AcceptReplyLost
                | Self::AcceptTwice
                | Self::AcknowledgeReplyLost
                | Self::AcknowledgeRequestLost
                | Self::AcknowledgeSlow
                | Self::UpdatesTwice
                | Self::UpdatesTwiceAndDrops
                | Self::TeardownReplyLost
        )
    }

    pub(super) fn failures(self) -> Failures {
        let mut failures = Failures::default();
        if self == Self::UpdateFails {
            failures.update_errors = 3;
        } else if self == Self::UpdatePanics {
            failures.update_panics = 1;
        } else if self == Self::OffersFail {
            failures.offers_errors = 1;
        } else if self == Self::OffersPanic {
            failures.offers_panics = 1;
        } else if self == Self::ConnectedFails {
            failures.connected_errors = 3;
        }
        failures
    }

    /// Injects the script's faults.
    #[expect(
        clippy::too_many_lines,
        reason = "a flat table: one short arm for each script"
    )]
    pub(super) async fn play(self, trial: &mut Trial<'_>) -> Result<(), String> {
        let faults = trial.broker.faults().clone();
        match self {
            Self::Nothing
            | Self::UpdateFails
            | Self::UpdatePanics
            | Self::OffersFail
            | Self::OffersPanic
            | Self::ConnectedFails => {}
            Self::LeaderDiesEarly => {
                before_offers(trial).await?;
                trial.broker.kill_leader().await;
            }
            Self::LeaderDiesRunning => {
                running(trial).await?;
                trial.broker.kill_leader().await;
            }
            Self::LeaderDiesThrice => {
                for _ in 0..3 {
                    trial.broker.kill_leader().await;
                    trial.broker.advance(Duration::from_millis(700)).await;
                }
            }
            Self::LeaderDiesUnacknowledged => {
                faults.lose_requests(Method::Acknowledge, u32::MAX);
                running(trial).await?;
                trial.broker.advance(Duration::from_secs(5)).await;
                trial.broker.kill_leader().await;
            }
            Self::NoLeaderForLong => {
                running(trial).await?;
                trial.broker.stop_leader().await;
                outage(trial, Duration::from_secs(60)).await;
                trial.broker.start_leader().await;
                // The agents back off for up to a minute, which is not the framework's delay.
                trial.broker.until_nodes_connect(CONVERGE_TIMEOUT).await?;
            }
            Self::StreamDropsEarly => {
                before_offers(trial).await?;
                trial.broker.drop_stream();
            }
            Self::StreamDropsRunning => {
                running(trial).await?;
                trial.broker.drop_stream();
            }
            Self::StreamDropsOften => {
                for _ in 0..10 {
                    trial.broker.drop_stream();
                    trial.broker.advance(Duration::from_millis(300)).await;
                }
            }
            Self::Silence => {
                running(trial).await?;
                faults.silence();
                outage(trial, Duration::from_secs(30)).await;
            }
            Self::DemandRequestLost => faults.lose_requests(Method::UpdateDemand, 2),
            Self::DemandReplyLost => faults.lose_replies(Method::UpdateDemand, 2),
            Self::AcceptRequestLost => each_launch(|it| faults.lose_requests(it, 2)),
            Self::AcceptReplyLost => each_launch(|it| faults.lose_replies(it, 2)),
            Self::AcceptTwice => each_launch(|it| faults.send_twice(it, u32::MAX)),
            Self::AcceptReplyLostWithLeader => {
                each_launch(|it| faults.lose_replies(it, u32::MAX));
                let seen = faults.clone();
                let launched = move || LAUNCHES.iter().any(|method| seen.calls(*method) > 0);
                trial.until("a launch", launched).await?;
                trial.broker.kill_leader().await;
            }
            Self::AcknowledgeReplyLost => faults.lose_replies(Method::Acknowledge, 3),
            Self::AcknowledgeRequestLost => faults.lose_requests(Method::Acknowledge, 3),
            Self::AcknowledgeSlow => trial.broker.delay_acks(Duration::from_secs(5)),
            Self::UpdatesTwice => faults.duplicate_updates(),
            Self::UpdatesReplayed => {
                for _ in 0..6 {
                    trial.broker.advance(Duration::from_millis(700)).await;
                    faults.replay_updates();
                }
            }
            Self::UpdatesLate => {
                faults.delay_updates(Duration::from_secs(10));
                running(trial).await?;
                trial.broker.kill_leader().await;
                outage(trial, Duration::from_secs(15)).await;
            }
            Self::UpdatesTwiceAndDrops => {
                faults.duplicate_updates();
                running(trial).await?;
                trial.broker.drop_stream();
            }
            Self::AcknowledgeRefused => {
                for code in [Code::Internal, Code::DiskFull, Code::Busy, Code::Unknown] {
                    faults.refuse(Method::Acknowledge, code, 3);
                    trial.broker.advance(Duration::from_secs(5)).await;
                }
            }
            Self::Busy => {
                for method in LOGGED {
                    faults.refuse(method, Code::Busy, 3);
                }
                trial.broker.advance(Duration::from_secs(10)).await;
            }
            Self::BusyForLong => {
                each_launch(|it| faults.refuse(it, Code::Busy, u32::MAX));
                outage(trial, Duration::from_secs(15)).await;
                faults.refuse(Method::UpdateDemand, Code::Busy, u32::MAX);
                outage(trial, Duration::from_secs(15)).await;
            }
            Self::DiskFullEarly => {
                trial.broker.fill_disk();
                outage(trial, Duration::from_secs(20)).await;
            }
            Self::DiskFullRunning => {
                running(trial).await?;
                trial.broker.fill_disk();
                outage(trial, Duration::from_secs(20)).await;
            }
            Self::Resumed => {
                faults.answer_resumes(Resumes::WithChanges);
                for _ in 0..10 {
                    trial.broker.drop_stream();
                    trial.broker.advance(Duration::from_millis(700)).await;
                }
            }
            Self::ResumedAndNot => {
                for how in [Resumes::WithChanges, Resumes::WithEverything].repeat(4) {
                    faults.answer_resumes(how);
                    trial.broker.drop_stream();
                    trial.broker.advance(Duration::from_millis(900)).await;
                    trial.broker.kill_leader().await;
                }
            }
            Self::OffersRescinded => {
                for _ in 0..20 {
                    trial.broker.rescind_all().await;
                    trial.broker.advance(Duration::from_millis(20)).await;
                }
            }
            Self::ProcessDiesEarly => {
                let seen = faults.clone();
                let declared = move || seen.calls(Method::UpdateDemand) > 0;
                trial.until("a demand", declared).await?;
                trial.restart()?;
            }
            Self::ProcessDiesRunning => {
                running(trial).await?;
                trial.restart()?;
            }
            Self::ProcessAndLeaderDie => {
                running(trial).await?;
                trial.broker.stop_leader().await;
                trial.restart()?;
                trial.broker.start_leader().await;
            }
            Self::NewerProcess => {
                running(trial).await?;
                trial.take_over().await?;
            }
            Self::NewerProcessUnheard => {
                running(trial).await?;
                faults.silence();
                let older = trial.next_process()?;
                trial.broker.advance(Duration::from_secs(3)).await;
                trial.broker.heal();
                hold_teardown(trial);
                trial
                    .until("the older process to stop", || older.is_over())
                    .await?;
            }
            Self::Everything => {
                hold_teardown(trial);
                faults.duplicate_updates();
                each_launch(|it| faults.lose_replies(it, 2));
                faults.refuse(Method::UpdateDemand, Code::Busy, 2);
                trial.broker.delay_acks(Duration::from_secs(2));
                running(trial).await?;
                trial.broker.rescind_all().await;
                faults.replay_updates();
                trial.restart()?;
                trial.broker.kill_leader().await;
                faults.lose_replies(Method::StoreWrite, 2);
                faults.answer_resumes(Resumes::WithChanges);
                trial.broker.advance(Duration::from_millis(300)).await;
                trial.broker.drop_stream();
                trial.broker.fill_disk();
                trial.broker.advance(Duration::from_secs(3)).await;
                trial.restart()?;
                faults.replay_updates();
                trial.broker.advance(Duration::from_secs(3)).await;
            }
            Self::NodeLost => {
                running(trial).await?;
                for node in ["n1", "n2"] {
                    trial.broker.lose_node(node).await;
                    trial.broker.return_node(node).await;
                }
            }
            Self::Reclaimed => {
                running(trial).await?;
                let mut owner = trial.broker.claim_back(NODES * CPUS).await;
                let all = usize::try_from(NODES * CPUS).unwrap_or(usize::MAX);
                let session = owner.session.clone();
                let has_all = || session.live_tasks() == all && session.wanted() == 0;
                trial.until("the owner to get all CPUs", has_all).await?;
                let torn_down = session.teardown().await;
                torn_down.map_err(|error| format!("could not tear down the owner: {error}"))?;
                owner.ended(Duration::from_secs(60)).await.ok();
            }
            Self::TeardownReplyLost => faults.lose_replies(Method::Teardown, 2),
        }
        Ok(())
    }
}

/// Lets a long fault last for `time` on the framework's clock. On a loaded machine virtual time
/// lags, and an external process would reach timeouts that the script does not mean to test.
async fn outage(trial: &Trial<'_>, time: Duration) {
    const STEP: Duration = Duration::from_millis(100);
    if matches!(trial.running, Process::Simulated(_)) {
        return trial.broker.advance(time).await;
    }
    // The first step lasts until the process has started.
    trial.broker.advance(STEP).await;
    let began = std::time::Instant::now();
    while began.elapsed() < time && !trial.running.is_over() {
        trial.broker.advance(STEP).await;
    }
}

/// Keeps the framework from ending before a later process subscribes. That process would register
/// as a new framework, and rightly launch all tasks again.
fn hold_teardown(trial: &Trial<'_>) {
    trial
        .broker
        .faults()
        .lose_requests(Method::Teardown, u32::MAX);
}

/// Waits for the first request for resources, and keeps claims from reaching the master.
async fn before_offers(trial: &Trial<'_>) -> Result<(), String> {
    let faults = trial.broker.faults();
    faults.lose_requests(Method::UpdateDemand, u32::MAX);
    let requests = [Method::UpdateDemand, Method::Accept, Method::Grant];
    let has_requested = || requests.iter().any(|method| faults.calls(*method) > 0);
    trial.until("a claim or a launch", has_requested).await
}

async fn running(trial: &Trial<'_>) -> Result<(), String> {
    // A reconnecting framework may get its first update after the task has finished.
    let has_run = || {
        let tasks = trial.broker.tasks();
        tasks.running() + tasks.finished() > 0
    };
    trial.until("a task to run", has_run).await
}
