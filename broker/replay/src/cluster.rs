//! The nodes, roles and policy of a replay, and the division of jobs into tasks that fit those nodes.

use std::path::Path;
use std::sync::Arc;

use mete_cli::error::{CliError, Outcome};
use mete_cli::text_file::{self, refusal};
use mete_client::calendar::Clock;
use mete_client::policy::PolicyFile;
use mete_client::quota::Change;
use mete_model::fit::carve_on;
use mete_model::policy::{Key, Policy, Scope, Value};
use mete_model::task::NO_GPU_SUSPENSION;
use mete_model::{Bytes, Code, DeviceWant, Inventory, MilliCpu, Shape, Timestamp};
use mete_simulator::scenario::{DEFAULT_START, ScenarioAction, file};

use crate::input;
use crate::trace::{MAX_TASKS, Size};

/// A simulated cluster.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// Nodes first, then changes of roles.
    setup: Vec<ScenarioAction>,
    /// Further changes, whose calendars depend on `start`.
    changes: Vec<Change>,
    policy: Arc<Policy>,
    /// The date of the first submission, if it is known.
    pub start: Option<Timestamp>,
}

impl Cluster {
    /// A cluster of these nodes, without roles.
    pub fn of(nodes: impl IntoIterator<Item = Inventory>) -> Self {
        let mut cluster = Self::default();
        cluster.add_nodes(
            (1_u32..)
                .zip(nodes)
                .map(|(number, it)| (format!("n{number:05}"), it)),
        );
        cluster
    }

    /// Adds nodes with these names.
    pub fn add_nodes(&mut self, nodes: impl IntoIterator<Item = (String, Inventory)>) {
        let joins = nodes.into_iter().map(|(node, it)| ScenarioAction::Join {
            node,
            inventory: Box::new(it),
        });
        let count = self.nodes().count();
        self.setup.splice(count..count, joins);
    }

    /// The nodes and roles with which a scenario file begins.
    ///
    /// # Errors
    /// The file is invalid or has no nodes.
    pub fn read(path: &Path) -> Outcome<Self> {
        let (text, name) = (
            text_file::read(path, "cluster file")?,
            path.display().to_string(),
        );
        let file =
            file::read(&text).map_err(|errors| refusal(&name, &format!("{name}, "), errors))?;
        let first = file.scenario.moments.into_iter().next().unwrap_or_default();
        let mut cluster = Self {
            setup: first.actions,
            start: file.scenario.start,
            ..Self::default()
        };
        cluster.setup.retain(|it| {
            matches!(
                it,
                ScenarioAction::Join { .. } | ScenarioAction::Roles { .. }
            )
        });
        if cluster.nodes().next().is_none() {
            return Err(input::invalid(
                path,
                " has no nodes; add a table [nodes.NAME]",
            ));
        }
        Ok(cluster)
    }

    /// Adds or changes roles.
    pub fn change_roles(&mut self, change: Change) {
        self.changes.push(change);
    }

    /// Replaces the site policy.
    pub fn set_policy(&mut self, policy: Policy) {
        self.policy = Arc::new(policy);
    }

    /// Lets preemption suspend jobs with GPUs too.
    pub fn choose_suspension(&mut self) {
        let rules = Arc::make_mut(&mut self.policy).table(Scope::CLUSTER);
        rules.set(Key::Suspend, Value::Flag(true));
    }

    /// Applies a policy file, with the roles that it has.
    ///
    /// # Errors
    /// The file is invalid.
    pub fn read_policy(&mut self, path: &Path) -> Outcome {
        let (text, name) = (text_file::read(path, "policy file")?, path.display());
        let PolicyFile { policy, quota, .. } = mete_client::policy::parse(&text)
            .map_err(|errors| refusal(&name.to_string(), &format!("{name}, "), errors))?;
        if quota != Change::default() {
            self.change_roles(quota);
        }
        self.set_policy(policy);
        Ok(())
    }

    /// The site policy, which may be empty.
    #[must_use]
    pub fn policy(&self) -> &Arc<Policy> {
        &self.policy
    }

    /// The time at which the cluster starts, and the actions that build it.
    pub(crate) fn setup(&self) -> Outcome<(Timestamp, Vec<ScenarioAction>)> {
        let clock = self.start.map_or(Clock::utc(DEFAULT_START), Clock::local);
        let changes = self
            .changes
            .iter()
            .map(|it| ScenarioAction::change(it.clone(), &clock));
        // A site that chooses suspension is taken to have the programs that release GPUs.
        let mut tables = self.policy.tables.values();
        let releases_gpus = tables.any(|it| it.flag(Key::Suspend) == Some(true));
        let setup = self.setup.iter().cloned().map(|mut action| {
            if let (ScenarioAction::Join { inventory, .. }, false) = (&mut action, releases_gpus) {
                let labels = &mut inventory.labels;
                labels.insert(NO_GPU_SUSPENSION.to_owned(), "true".to_owned());
            }
            Ok(action)
        });
        let actions: Result<_, String> = setup.chain(changes).collect();
        Ok((
            clock.now,
            actions.map_err(|fault| CliError::new(Code::Usage, fault))?,
        ))
    }

    /// Whether any node has a GPU.
    #[must_use]
    pub fn has_gpus(&self) -> bool {
        let mut devices = self.nodes().flat_map(|it| &it.devices);
        devices.any(|it| it.class.is_gpu())
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Inventory> {
        self.named_nodes().map(|(_, inventory)| inventory)
    }

    pub(crate) fn named_nodes(&self) -> impl Iterator<Item = (&str, &Inventory)> {
        self.setup.iter().filter_map(|action| {
            let ScenarioAction::Join { node, inventory } = action else {
                return None;
            };
            Some((node.as_str(), &**inventory))
        })
    }

    /// The number and shape of a job's tasks. Unless the trace gives their number, they are the
    /// fewest that fit the empty cluster, each with the same whole number of GPUs, or else of CPUs.
    pub(crate) fn divide(&self, size: &Size) -> (u32, Shape) {
        let milli = size.gpus.as_ref().map_or(size.cpu.0, |(_, milli)| *milli);
        let fits = |tasks: &u32| {
            let (shape, mut left) = (shape(size, *tasks), *tasks);
            self.nodes().any(|node| {
                left -= carve_on(&shape, &node.total, None, left).1;
                left == 0
            })
        };
        let mut even =
            (1..=MAX_TASKS).filter(|it| *it == 1 || milli.is_multiple_of(u64::from(*it) * 1000));
        let tasks = size.tasks.or_else(|| even.find(fits)).unwrap_or(1);
        (tasks, shape(size, tasks))
    }
}

fn shape(size: &Size, tasks: u32) -> Shape {
    let part = |total: u64| total.div_ceil(tasks.into());
    let narrow = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    let gpus = size.gpus.iter().map(|(class, milli)| DeviceWant {
        class: class.clone(),
        count: narrow(part(*milli).div_ceil(1000)),
        milli: narrow(part(*milli).min(1000)),
    });
    Shape {
        cpu: MilliCpu(part(size.cpu.0)),
        memory: Bytes(part(size.memory.0)),
        devices: gpus.collect(),
        ..Shape::default()
    }
}
