//! Builds the launches of a job's elements: one shared task spec, plus each element's labels,
//! output paths and Slurm variables. [`demand`] builds the claims that precede them.

pub(crate) mod alternatives;
pub(crate) mod argv;
pub(crate) mod demand;
mod launcher;
pub(crate) mod task_spec;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mete_jobs::amounts;
use mete_jobs::checkpoint::{ADVICE, describe_losses};
use mete_jobs::pattern::Names;
use mete_jobs::step_helper::NODE_ADDRESS;
use mete_proto::batch::v1::{AllocatedNode, Element, OutputFiles, SlurmAmounts, SlurmRequest};
use mete_proto::exec::{APPEND, ERROR, OUTPUT};
use mete_sdk::model::task::Exec;
use mete_sdk::model::{Span, TaskSpec, Timestamp};
use mete_sdk::{Launch, RunId, Slot};

use self::task_spec::{TIME_LIMIT, WAIT_FOR_NODE, task_spec};
use crate::allocation::inventory::Inventory;
use crate::allocation::variables::{self, Variables};
use crate::allocation::{self, companion_limit};
use crate::job::{Job, run_id};

/// The start of the line that the agent writes to a task's stderr when it stops the task.
const STOP_NOTICE: &str = "METE_STOP_NOTICE";

/// The run label that holds the launch time, in milliseconds since the Unix epoch.
pub(crate) const LAUNCHED_LABEL: &str = "launched";

/// The run label that holds its time limit in milliseconds, which may differ from the job's.
pub(crate) const TIME_LIMIT_LABEL: &str = "time-limit-ms";

/// The run label that holds its partition, from which a restart learns it.
pub(crate) const PARTITION_LABEL: &str = "partition";

/// An element that was chosen for a launch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Start {
    pub run: RunId,
    /// The element's numeric id.
    pub id: u64,
    pub index: u32,
    pub array: bool,
    /// Its job is a gang.
    pub is_gang: bool,
    /// The element's position in its job, from 0.
    pub rank: usize,
    /// As in [`Attempt`](crate::job::element::Attempt).
    pub partition: String,
    /// The notice of its job's lost work, for a restarted element or the first rank of a restarted gang.
    pub losses: Option<String>,
    /// Its files may hold output of this job, which it must not empty.
    pub appends: bool,
}

impl Start {
    /// An attempt of the element at a position of its job.
    pub(crate) fn of(job: &Job, at: usize, attempt: u32) -> Option<Self> {
        let current = job.elements.get(at).and_then(|it| it.current.as_ref());
        Some(Self {
            partition: current.map(|it| it.partition.clone()).unwrap_or_default(),
            run: run_id(&job.task(at), attempt)?,
            id: job.id(at),
            index: job.indices.get(at).copied().unwrap_or(0),
            array: job.is_array(),
            is_gang: job.spec.gang,
            rank: at,
            losses: describe_losses(job.attempts.losses, Span(job.attempts.lost_ms))
                .filter(|_| attempt > 1 && (at == 0 || !job.spec.gang)),
            // Slurm empties the files at every start. The first ranks of a gang open theirs before
            // any of them runs, whereas no element of an array knows that it is the first.
            appends: job.spec.slurm.is_none()
                && (attempt > 1 || (shares_file(job) && (!job.spec.gang || job.started.is_some()))),
        })
    }
}

/// Whether several elements of a job may write to one file.
fn shares_file(job: &Job) -> bool {
    let path = |pattern: &str, index: u32| {
        let names = Names {
            id: index.into(),
            index: (!job.spec.gang).then_some(index),
            node_id: index as usize,
            task: index as usize,
            ..Names::default()
        };
        names.fill_native(pattern, index)
    };
    let mut patterns = job.spec.files.iter().flat_map(|it| [&it.output, &it.error]);
    // `%b` is the last digit of the index.
    job.elements.len() > 1 && patterns.any(|it| !it.is_empty() && path(it, 0) == path(it, 10))
}

/// The files to which an element's last attempt writes, unless the job was renamed since.
pub(crate) fn output_paths(job: &Job, element: &Element) -> Option<OutputFiles> {
    let files = job.spec.files.as_ref().filter(|_| element.attempt > 0)?;
    // With a launcher, only the first rank runs the command.
    let at = job
        .position(element.index)
        .filter(|at| *at == 0 || !job.spec.launcher)?;
    let start = Start::of(job, at, element.attempt)?;
    let node = if element.node.is_empty() {
        "%N"
    } else {
        &element.node
    };
    let launch = LaunchTemplate::of(job).launch(&start, node, Timestamp(0));
    let directory = Path::new(&job.spec.working_directory);
    let [output, error] = [OUTPUT, ERROR].map(|variable| {
        let name = launch.environment.get(variable);
        name.map_or_else(String::new, |it| directory.join(it).display().to_string())
    });
    Some(OutputFiles {
        output,
        error,
        append: files.append,
    })
}

/// The part of a launch that all elements of a job share.
#[derive(Debug)]
pub(crate) struct LaunchTemplate {
    pub(crate) spec: Arc<TaskSpec>,
    /// In a job with a launcher, the spec of every rank but the first.
    idle: Option<Arc<TaskSpec>>,
    number: u64,
    id: String,
    name: String,
    user: String,
    files: OutputFiles,
    /// The job's Slurm variables that are not in `spec`; `None` if it gets none.
    slurm: Option<Variables>,
    request: Option<SlurmRequest>,
    /// Those of a heterogeneous job.
    components: Vec<Job>,
    /// The amounts of a node with the job's shape.
    node: AllocatedNode,
    /// Whether to label runs with their launch time, which warning signals need after a restart.
    labels_launch_time: bool,
    /// Of a Slurm job; 0 = none.
    deadline_ms: u64,
    /// As in the job's spec.
    partition_time_limits_ms: BTreeMap<String, u64>,
    partition_amounts: BTreeMap<String, SlurmAmounts>,
}

/// Gives a launch another time limit than its job's, or none.
fn set_time_limit(launch: &mut Launch, limit_ms: Option<u64>) {
    if launch.spec.time_limit != limit_ms.map(Span) {
        let spec = Arc::make_mut(&mut launch.spec);
        spec.time_limit = limit_ms.map(Span);
        let text = |unit: u64| limit_ms.map(|it| (it / unit).to_string());
        assign(&mut spec.environment, vec![(TIME_LIMIT, text(1000))]);
        assign(&mut launch.labels, vec![(TIME_LIMIT_LABEL, text(1))]);
    }
}

/// The time limit of a backfill slot, in milliseconds.
pub(crate) fn limit_of(slot: &Slot) -> Option<u64> {
    u64::try_from(slot.longest?.as_millis()).ok()
}

/// Sets the variables that have a value, and removes the others.
fn assign(
    environment: &mut BTreeMap<String, String>,
    variables: Vec<(impl AsRef<str>, Option<String>)>,
) {
    for (name, value) in variables {
        match value {
            Some(value) => environment.insert(name.as_ref().to_owned(), value),
            None => environment.remove(name.as_ref()),
        };
    }
}

/// The spec of a run that only holds its node.
fn idle(mut spec: TaskSpec, has_steps: bool) -> Arc<TaskSpec> {
    spec.command = launcher::IDLE.map(str::to_owned).to_vec();
    spec.exec = Exec::default();
    spec.exec.slurm = has_steps;
    Arc::new(spec)
}

impl LaunchTemplate {
    pub(crate) fn of(job: &Job) -> Self {
        let mut spec = task_spec(job);
        let (request, node) = (job.spec.slurm.clone(), job.fixed_node());
        let mut slurm = job.spec.slurm_names.then(|| variables::of_job(job));
        if let Some(own) = &mut slurm {
            spec.environment
                .retain(|name, _| !name.starts_with("SLURM_STEP"));
            if request.is_some() {
                // Launches then carry only the values that differ from these.
                let sample = AllocatedNode {
                    gpus: 0,
                    ..node.clone()
                };
                own.extend(variables::of_run(&Names::default(), Some(&sample)));
                own.extend(variables::of_allocation(request.as_ref(), &[sample]));
                assign(&mut spec.environment, std::mem::take(own));
                variables::add_step_defaults(job, &mut spec.environment);
                variables::add_request(&job.spec, &mut spec.environment);
            } else if !job.spec.gang && !spec.environment.contains_key("SLURM_NTASKS") {
                own.push(("SLURM_NTASKS", Some("1".to_owned())));
            }
        }
        let idle = || idle(spec.clone(), argv::has_steps(&job.spec));
        Self {
            idle: job.spec.launcher.then(idle),
            spec: Arc::new(spec),
            number: job.number,
            id: job.name.clone(),
            name: job.full_name().to_owned(),
            user: job.spec.user.clone(),
            files: job.spec.files.clone().unwrap_or_default(),
            slurm,
            request,
            components: job.components(),
            node,
            partition_time_limits_ms: job.spec.partition_time_limits_ms.clone(),
            partition_amounts: job.spec.partition_amounts.clone(),
            labels_launch_time: job.spec.warning.is_some(),
            deadline_ms: (job.spec.slurm.as_ref().and(job.spec.conditions.as_ref()))
                .map_or(0, |it| it.deadline_ms),
        }
    }

    /// The launch of one element on a node.
    pub(crate) fn launch(&self, start: &Start, node: &str, now: Timestamp) -> Launch {
        let idle = self.idle.clone().filter(|_| start.rank > 0);
        let spec = idle.unwrap_or_else(|| Arc::clone(&self.spec));
        let mut launch = Launch::new(start.run.clone(), spec);
        let labels = &mut launch.labels;
        labels.insert("job".to_owned(), self.id.clone());
        labels.insert("element".to_owned(), start.index.to_string());
        let partition = Some(start.partition.clone()).filter(|it| !it.is_empty());
        labels.extend(partition.clone().map(|it| (PARTITION_LABEL.to_owned(), it)));
        if self.labels_launch_time {
            labels.insert(LAUNCHED_LABEL.to_owned(), now.0.to_string());
            labels.extend(
                self.spec
                    .time_limit
                    .map(|limit| (TIME_LIMIT_LABEL.to_owned(), limit.0.to_string())),
            );
        }
        set_time_limit(&mut launch, self.limit_in(&start.partition));
        let mut set = |name: &str, value: String| {
            launch.environment.insert(name.to_owned(), value);
        };
        if let Some(losses) = &start.losses {
            set(
                mete_proto::exec::START_NOTICE,
                format!("mete: {losses}; {ADVICE}"),
            );
        }
        if start.array {
            set("METE_INDEX", start.index.to_string());
        }
        // Profiles export the login host's name. Slurm replaces it only for a batch script.
        if self.request.is_some() && self.spec.exec.script.is_some() {
            set("HOSTNAME", node.to_owned());
        }
        if start.appends && self.files != OutputFiles::default() {
            set(APPEND, "1".to_owned());
        }
        let names = self.names(start, node);
        if let Some((name, pattern)) = self
            .spec
            .environment
            .get_key_value(mete_jobs::step_helper::INPUT)
        {
            set(name, names.fill(pattern));
        }
        for (name, pattern) in [(OUTPUT, &self.files.output), (ERROR, &self.files.error)] {
            match self.request {
                _ if pattern.is_empty() => {}
                Some(_) => set(name, names.fill(pattern)),
                None => {
                    // A name is any text, and must not choose the directory.
                    let names = Names {
                        name: &names.name.replace('/', "_"),
                        node_id: start.rank,
                        task: start.rank,
                        ..names
                    };
                    set(name, names.fill_native(pattern, start.index));
                }
            }
        }
        if let Some(mut all) = self.slurm.clone() {
            if names.node_id == 0 && self.files != OutputFiles::default() {
                set(STOP_NOTICE, format!("*** JOB {} ON {node}", start.id));
            }
            let amounts = self.request.as_ref().map(|_| &self.node);
            all.extend(variables::of_run(&names, amounts));
            all.extend(self.node_variables([node]));
            all.extend(partition.map(|it| ("SLURM_JOB_PARTITION", Some(it))));
            if self.request.is_some() {
                all.retain(|(name, value)| self.spec.environment.get(*name) != value.as_ref());
            }
            assign(&mut launch.environment, all);
        }
        launch
    }

    fn names<'a>(&'a self, start: &Start, node: &'a str) -> Names<'a> {
        let rank = if start.is_gang { start.rank } else { 0 };
        Names {
            job: self.number,
            id: start.id,
            index: (start.array && !start.is_gang).then_some(start.index),
            step: None,
            restarts: start.run.attempt.saturating_sub(1),
            name: &self.name,
            user: &self.user,
            node,
            node_id: rank,
            task: rank,
        }
    }

    /// Slurm's variables for nodes that all have the job's shape.
    pub(crate) fn node_variables<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Variables {
        if self.slurm.is_none() {
            return Vec::new();
        }
        let nodes = names.into_iter().map(|name| AllocatedNode {
            node: name.to_owned(),
            ..self.node.clone()
        });
        variables::of_allocation(self.request.as_ref(), &nodes.collect::<Vec<_>>())
    }

    /// Sets `SLURM_JOB_GPUS`.
    pub(crate) fn name_gpus(&self, launch: &mut Launch, slot: &Slot, inventory: &Inventory) {
        let numbers = self
            .slurm
            .as_ref()
            .map(|_| inventory.gpu_numbers(slot).join(","));
        let numbers = numbers.filter(|it| !it.is_empty());
        launch
            .environment
            .extend(numbers.map(|it| ("SLURM_JOB_GPUS".to_owned(), it)));
    }

    /// The launches of one element on `nodes`, the first of which is `slot`.
    pub(crate) fn launch_allocation(
        &self,
        start: &Start,
        slot: &Slot,
        nodes: &[AllocatedNode],
        now: Timestamp,
    ) -> Vec<Launch> {
        let mut first = self.launch_in(start, slot, now);
        if nodes.len() > 1
            && let Some(cost) = &mut Arc::make_mut(&mut first.spec).preemption_cost
        {
            cost.group = Some(start.run.to_string());
        }
        let request = self.request.as_ref();
        let own = amounts::request_in(request, &self.partition_amounts, &start.partition);
        let mut shared = variables::of_allocation(own.as_ref().or(request), nodes);
        shared.extend(own.iter().flat_map(variables::of_partition));
        first
            .environment
            .retain(|name, _| shared.iter().all(|it| it.0 != name));
        let spec = Arc::make_mut(&mut first.spec);
        assign(&mut spec.environment, shared);
        let per_component = variables::of_components(&self.components, nodes);
        assign(&mut spec.environment, per_component);
        if nodes.len() > 1 {
            spec.partition
                .replace_after
                .get_or_insert(Span(WAIT_FOR_NODE.as_secs() * 1000));
        }
        let grace_ms = spec.kill_grace.map_or(0, |it| it.0);
        let companion = TaskSpec {
            time_limit: (spec.time_limit).map(|it| Span(companion_limit(it.0, grace_ms))),
            stdin: false,
            terminal: false,
            ..spec.clone()
        };
        let companion = idle(companion, true);
        let launches = nodes.iter().enumerate().filter_map(|(rank, node)| {
            let mut launch = first.clone();
            if rank > 0 {
                launch.run = allocation::run_at(&start.run, rank)?;
                launch.spec = Arc::clone(&companion);
                launch.environment.remove(STOP_NOTICE);
                launch.environment.remove(mete_proto::exec::START_NOTICE);
            }
            let names = Names {
                node_id: rank,
                ..self.names(start, &node.node)
            };
            assign(
                &mut launch.environment,
                variables::of_run(&names, Some(node)),
            );
            launch
                .environment
                .insert(NODE_ADDRESS.to_owned(), node.node_address.clone());
            launch.labels.insert(
                allocation::LABEL.to_owned(),
                allocation::write_label(nodes.len(), node),
            );
            Some(launch)
        });
        launches.collect()
    }

    /// The time limit in a partition, in milliseconds.
    fn limit_in(&self, partition: &str) -> Option<u64> {
        let own = self.partition_time_limits_ms.get(partition).copied();
        own.or(self.spec.time_limit.map(|it| it.0))
            .filter(|it| *it > 0)
    }

    /// Shortens a slot to the whole minutes that are left until the job's deadline, as Slurm does.
    pub(crate) fn end_by_deadline(&self, slot: &mut Slot, partition: &str, now: Timestamp) {
        let left_ms = self.deadline_ms.saturating_sub(now.0) / 60_000 * 60_000;
        let mut limits = self.limit_in(partition).into_iter().chain(limit_of(slot));
        if left_ms > 0 && limits.all(|it| left_ms < it) {
            slot.longest = Some(Span(left_ms).into());
        }
    }

    /// The launch of one element in a slot, which may shorten its time limit.
    pub(crate) fn launch_in(&self, start: &Start, slot: &Slot, now: Timestamp) -> Launch {
        let mut launch = self.launch(start, &slot.node, now);
        let limits = self
            .limit_in(&start.partition)
            .into_iter()
            .chain(limit_of(slot));
        set_time_limit(&mut launch, limits.min());
        let period = variables::of_period(self.request.as_ref(), now, launch.spec.time_limit);
        assign(&mut launch.environment, period);
        launch
            .environment
            .insert(NODE_ADDRESS.to_owned(), slot.node_address.clone());
        launch
    }
}

#[cfg(test)]
mod tests {
    use mete_proto::batch::v1::JobSpec;

    use super::*;
    use crate::job::element::Attempt;
    use crate::queue::Queue;

    fn launched(spec: JobSpec) -> Vec<BTreeMap<String, String>> {
        let mut queue = Queue::new();
        let spec = JobSpec {
            name: "sim".to_owned(),
            command: vec!["true".to_owned()],
            user: "ada".to_owned(),
            ..spec
        };
        let job = queue
            .submit(spec, String::new(), Timestamp(0))
            .expect("a job");
        let plan = LaunchTemplate::of(queue.find(&job.name).expect("it is there"));
        let starts = std::iter::from_fn(|| queue.start_next(&job.name, Attempt::default()));
        let launches = starts.map(|start| plan.launch(&start, "n7", Timestamp(5)));
        launches.map(|launch| launch.environment).collect()
    }

    #[test]
    fn elements_append_to_a_shared_file() {
        for (array, output, appends) in [
            ("0-3", "%x-%A.out", true),
            ("0-3", "%N.out", true),
            ("0-3", "%x-%3a.out", false),
            ("0-3", "%j.out", false),
            ("0-3", "%t.out", false),
            ("7", "result", false),
        ] {
            let files = OutputFiles {
                output: output.to_owned(),
                ..OutputFiles::default()
            };
            let launches = launched(JobSpec {
                array: array.to_owned(),
                files: Some(files),
                ..JobSpec::default()
            });
            assert_eq!(launches[0].contains_key(APPEND), appends, "{output}");
        }
    }

    fn files(output: &str) -> Option<OutputFiles> {
        Some(OutputFiles {
            output: output.to_owned(),
            ..OutputFiles::default()
        })
    }

    #[test]
    fn output_patterns_match_slurm() {
        for (pattern, array, path) in [
            ("%x-%j.out", "", "sim-1.out"),
            ("%x-%A_%4a.%N", "7", "sim-1_0007.n7"),
            ("%j.%u", "7", "1_7.ada"),
            ("/logs/%j/%a%%", "7", "/logs/1/7%"),
            ("%J.%s.%b.%r", "17", "1.batch.7.0"),
            ("%q%", "", "%q%"),
        ] {
            let spec = JobSpec {
                files: files(pattern),
                array: array.to_owned(),
                ..JobSpec::default()
            };
            assert_eq!(launched(spec)[0]["METE_OUTPUT"], path, "{pattern}");
        }
    }

    #[test]
    fn slurm_names_do_not_rename_output_files() {
        for (pattern, path) in [("%j.out", "1_7.out"), ("%j/%a", "1/7")] {
            let spec = JobSpec {
                files: files(pattern),
                array: "7".to_owned(),
                slurm_names: true,
                ..JobSpec::default()
            };
            assert_eq!(launched(spec)[0]["METE_OUTPUT"], path);
        }
    }

    #[test]
    fn job_variables_override_inherited() {
        let inherited = ["SLURM_JOB_ID", "SLURM_JOB_NAME", "SLURM_ARRAY_TASK_ID"];
        let inherited = inherited.map(|name| (name.to_owned(), "parent".to_owned()));
        let all = launched(JobSpec {
            array: "4".to_owned(),
            slurm_names: true,
            full_name: "sim #2".to_owned(),
            environment: inherited.clone().into(),
            ..JobSpec::default()
        });
        let own = inherited.map(|(name, _)| all[0][&name].clone());
        assert_eq!(own, ["1_4", "sim #2", "4"]);
    }

    #[test]
    fn array_elements_get_slurm_variables() {
        let all = launched(JobSpec {
            array: "2,5,8".to_owned(),
            slurm_names: true,
            ..JobSpec::default()
        });
        let last = &all[2];
        for (name, value) in [
            ("SLURM_JOB_ID", "1_8"),
            ("SLURM_ARRAY_JOB_ID", "1"),
            ("SLURM_ARRAY_TASK_ID", "8"),
            ("SLURM_ARRAY_TASK_MIN", "2"),
            ("SLURM_ARRAY_TASK_MAX", "8"),
            ("SLURM_ARRAY_TASK_STEP", "3"),
            ("SLURM_ARRAY_TASK_COUNT", "3"),
            ("SLURM_JOB_NODELIST", "n7"),
            ("SLURM_NTASKS", "1"),
            ("SLURM_RESTART_COUNT", "0"),
        ] {
            assert_eq!(last[name], value, "{name}");
        }
        let plain = launched(JobSpec::default());
        assert!(plain[0].keys().all(|name| !name.starts_with("SLURM")));
    }
}
