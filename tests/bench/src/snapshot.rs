//! `mete bench snapshot`: how long a snapshot of a large state stalls the event loop, both when the
//! copy-on-write copy is taken and in the commands that follow. A deep copy is the baseline. It
//! then measures a backup, which another thread writes while tasks end as fast as possible.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use mete_agent::fake;
use mete_broker::backup::{self, Head};
use mete_broker::machine::StateImage;
use mete_broker::store::Applied;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::{
    AgentId, Bytes, Code, FrameworkId, MilliCpu, NodeKey, Resources, RolePath, RunId, Status,
    StatusSource, TaskId, TaskPhase, TaskSpec, Timestamp,
};
use mete_state::command::{AdmitAgent, FrameworkSettings, Launch, LaunchTask, Subscribe};
use mete_state::{Caller, Command, Stamped, State};
use uuid::Uuid;

use super::{resident_mib, usage};

/// Tasks of one agent; one command launches, ends or acknowledges all of them.
const TASKS_PER_AGENT: u32 = 20;

/// The tasks of every nth agent end: n before the snapshot, and n while it is held.
const END_STRIDES: (usize, usize) = (100, 7);

/// `bench snapshot`.
#[derive(Clone, Debug, Args)]
pub struct Snapshot {
    /// Number of running tasks in the state
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub tasks: u32,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range.
pub fn run(tasks: u32) -> Outcome<Figures> {
    let agents = tasks / TASKS_PER_AGENT;
    if agents == 0 || tasks > 5_000_000 {
        return Err(usage(format!(
            "--tasks must be between {TASKS_PER_AGENT} and 5000000"
        )));
    }
    let mut fixture = Fixture::new(agents)?;
    let without_snapshot = fixture.end_some(END_STRIDES.0)?;
    let digest = fixture.state.digest();

    let began = Instant::now();
    let copy = fixture.state.clone();
    let copy_time = began.elapsed();
    let with_snapshot = fixture.end_some(END_STRIDES.1)?;
    if copy.digest() != digest {
        return Err(internal(
            "a write to the state also modified its snapshot copy",
        ));
    }
    let began = Instant::now();
    let rebuilt = State::from_parts(copy.to_parts());
    let rebuilt_in = began.elapsed();
    drop(rebuilt.map_err(|bad| internal(bad.to_string()))?);

    let mut figures = Figures::default();
    figures.put("tasks", agents * TASKS_PER_AGENT);
    figures.put("taken_ms", decimal(ms(copy_time)));
    figures.put("rebuilt_ms", decimal(ms(rebuilt_in)));
    figures.put(
        "rebuilt_over_taken",
        decimal(ms(rebuilt_in) / ms(copy_time)),
    );
    figures.put("longest_command_before_ms", decimal(ms(without_snapshot)));
    figures.put("longest_command_held_ms", decimal(ms(with_snapshot)));
    figures.put("tasks_of_a_command", TASKS_PER_AGENT);
    drop(copy);
    save(&mut fixture, &mut figures)?;
    Ok(figures)
}

/// Takes a backup as a master does, while tasks go on ending.
fn save(fixture: &mut Fixture, figures: &mut Figures) -> Outcome {
    let before = resident_mib();
    let began = Instant::now();
    let image = StateImage(fixture.state.clone());
    let copy_time = began.elapsed();
    let at = Applied {
        index: fixture.state.revision(),
        term: 1,
        membership: Vec::new(),
    };
    let head = Head {
        cluster: [1; 16],
        index: at.index,
        term: at.term,
        level: fixture.state.level(),
        release: env!("CARGO_PKG_VERSION").to_owned(),
        taken: Timestamp(1),
        node: 1,
        led: true,
    };
    let writing = std::thread::spawn(move || {
        let began = Instant::now();
        let mut written = ByteCounter(0);
        backup::write(&image, &at, &head, &mut written)?;
        // The backup thread also frees the data that only its copy still references.
        drop(image);
        Ok::<_, std::io::Error>((began.elapsed(), written.0))
    });
    let (mut longest, mut peak_rss, mut commands) = (Duration::ZERO, before, 0_u32);
    let count = fixture.agents;
    // The agents whose tasks have not ended yet.
    let others = (1..).zip(1..END_STRIDES.1);
    for agent in others.flat_map(|(first, _)| (first..count).step_by(END_STRIDES.1)) {
        if writing.is_finished() {
            break;
        }
        longest = longest.max(fixture.report(agent, 2, TaskPhase::Finished)?);
        longest = longest.max(fixture.acknowledge(agent, 2)?);
        commands = commands.saturating_add(2);
        if commands % 128 == 0 {
            peak_rss = peak_rss.max(resident_mib());
        }
    }
    while !writing.is_finished() {
        peak_rss = peak_rss.max(resident_mib());
        std::thread::sleep(Duration::from_millis(10));
    }
    let written = writing
        .join()
        .map_err(|_| internal("the writer panicked"))?;
    let (took, bytes) = written.map_err(internal)?;
    figures.put("save_taken_ms", decimal(ms(copy_time)));
    figures.put("save_ms", decimal(ms(took)));
    figures.put("save_bytes", bytes);
    figures.put("save_longest_command_ms", decimal(ms(longest)));
    figures.put("save_commands", commands);
    figures.put("save_rss_growth_mib", peak_rss.saturating_sub(before));
    Ok(())
}

struct ByteCounter(u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0 = self.0.saturating_add(bytes.len() as u64);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

fn internal(what: impl std::fmt::Display) -> CliError {
    CliError::new(Code::Internal, format!("{what} (this is a bug in mete)"))
}

/// A state full of running tasks.
struct Fixture {
    state: State,
    agents: u32,
    caller: Caller,
}

impl Fixture {
    fn new(agents: u32) -> Outcome<Self> {
        let framework = FrameworkId(Uuid::from_u128(1));
        let mut fixture = Self {
            state: State::new(),
            agents,
            caller: Caller {
                framework,
                incarnation: 1,
                call: 0,
                answered: 0,
            },
        };
        let role = RolePath::new("batch").map_err(internal)?;
        fixture.apply(Command::SetRole {
            path: role.clone(),
            weight_milli: None,
            actor: "bench".to_owned(),
        })?;
        fixture.apply(Command::Subscribe(Subscribe {
            framework,
            principal: "bench".to_owned(),
            name: "batch".to_owned(),
            incarnation: 0,
            settings: FrameworkSettings {
                roles: vec![role.clone()],
                ..FrameworkSettings::default()
            },
        }))?;
        let spec = Arc::new(TaskSpec {
            command: vec!["render".to_owned(), "x".repeat(200)],
            ..TaskSpec::default()
        });
        for agent in 0..agents {
            fixture.apply(Command::AdmitAgent(AdmitAgent {
                agent: agent_id(agent),
                node_key: NodeKey(Uuid::from_u128(u128::from(agent) + 1)),
                node_name: format!("f{agent:06}"),
                inventory: fake::simulated_node(1),
                held: Vec::new(),
            }))?;
            fixture.launch(agent, &role, &spec)?;
            fixture.report(agent, 1, TaskPhase::Running)?;
            fixture.acknowledge(agent, 1)?;
        }
        Ok(fixture)
    }

    fn apply(&mut self, command: Command) -> Outcome<Duration> {
        let revision = self.state.revision() + 1;
        let stamped = Stamped {
            at: Timestamp(revision),
            command,
        };
        let began = Instant::now();
        self.state.apply(revision, &stamped).map_err(internal)?;
        Ok(began.elapsed())
    }

    fn launch(&mut self, agent: u32, role: &RolePath, spec: &Arc<TaskSpec>) -> Outcome {
        let resources = Resources {
            cpu: MilliCpu(50),
            memory: Bytes(10 << 20),
            ..Resources::default()
        };
        let task = |run| LaunchTask {
            run,
            claim: None,
            resources: resources.clone(),
            spec: Arc::clone(spec),
            environment: BTreeMap::new(),
            labels: BTreeMap::new(),
            replaces: None,
        };
        let launch = Launch {
            caller: self.caller,
            role: role.clone(),
            agent: agent_id(agent),
            topology_epoch: fake::simulated_node(1).topology_epoch,
            tasks: runs(agent)?.into_iter().map(task).collect(),
            each_alone: false,
        };
        self.apply(Command::Launch(launch)).map(drop)
    }

    fn report(&mut self, agent: u32, sequence: u64, phase: TaskPhase) -> Outcome<Duration> {
        let framework = self.caller.framework;
        let status = |run| Status {
            run,
            sequence,
            phase,
            reason: None,
            message: String::new(),
            source: StatusSource::Agent,
            at: Timestamp(1),
            exit: None,
            usage: None,
            coalesced: false,
            resized: 0,
            details: Default::default(),
        };
        let statuses = runs(agent)?.into_iter().map(|run| (framework, status(run)));
        self.apply(Command::RecordStatuses {
            agent: agent_id(agent),
            statuses: statuses.collect(),
        })
    }

    fn acknowledge(&mut self, agent: u32, sequence: u64) -> Outcome<Duration> {
        let items = runs(agent)?.into_iter().map(|run| (run, sequence));
        self.apply(Command::Acknowledge {
            caller: self.caller,
            items: items.collect(),
        })
    }

    /// Ends the tasks of every `step`th agent; returns the longest of all commands.
    fn end_some(&mut self, step: usize) -> Outcome<Duration> {
        let mut longest = Duration::ZERO;
        for agent in (0..self.agents).step_by(step) {
            longest = longest.max(self.report(agent, 2, TaskPhase::Finished)?);
            longest = longest.max(self.acknowledge(agent, 2)?);
        }
        Ok(longest)
    }
}

fn agent_id(number: u32) -> AgentId {
    AgentId(Uuid::from_u128(u128::from(number) + 1))
}

fn runs(agent: u32) -> Outcome<Vec<RunId>> {
    (0..TASKS_PER_AGENT)
        .map(|number| {
            let task = TaskId::new(&format!("render-{agent:06}-{number:02}"));
            Ok(RunId::new(task.map_err(internal)?, 1))
        })
        .collect()
}
