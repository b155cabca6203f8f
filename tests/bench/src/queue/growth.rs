//! Compares a long queue with a short one: memory, CPU time at rest, and the cost of operations.
//!
//! An extra node has one CPU, so cancelling its job starts exactly one other. A run submits as many
//! jobs as it starts, which keeps the queue's length.

use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::Figures;
use mete_client::admin::admin;
use mete_model::Code;
use mete_proto::admin::v1::{Filter, Kind, Object, WatchRequest, WatchResponse, object};
use mete_proto::batch::v1::CancelRequest;
use mete_proto::types::v1::TaskPhase;
use tonic::Streaming;

use super::jobs::{Job, Workload};
use super::{NODE_CPUS, Queue, fill, full_site, node, put_both};
use crate::pairs::compare;
use crate::site::{Site, check_count, output};
use crate::{float, note, peak_mib_of, resident_mib_of};

/// The node with one CPU.
const SMALL_NODE: &str = "f00001";

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The wall time of one operation, and the CPU time that it costs the master and the framework.
const COSTS: [&str; 6] = [
    "sbatch",
    "sbatch_cpu",
    "start",
    "start_cpu",
    "squeue_job",
    "squeue_job_cpu",
];

struct Side {
    site: Site,
    /// The numbers of the jobs that are too large for the small node, and so never start.
    waiting: Vec<String>,
    fill_rate: f64,
    submitted: u32,
}

pub(super) async fn run(size: Queue, workload: &Workload, figures: &mut Figures) -> Outcome {
    let mut sides = [
        Side::start(size, workload, size.jobs).await?,
        Side::start(size, workload, size.baseline_jobs).await?,
    ];
    figures.put("baseline_jobs", size.baseline_jobs);
    let rates = sides.each_ref().map(|it| it.fill_rate);
    put_both(figures, ("fill", "per_s"), rates);

    note("timing sbatch, starts and squeue -j");
    let measure = async |is_baseline| sides[usize::from(is_baseline)].costs(size, workload).await;
    compare(figures, size.pairs, (COSTS, "ms"), measure).await?;

    note("measuring the queues at rest");
    let sites = sides.each_ref().map(|it| &it.site);
    let (begun, before) = (Instant::now(), sites.map(Site::cpu_seconds));
    tokio::time::sleep(Duration::from_secs(size.rest_seconds.into())).await;
    let seconds = begun.elapsed().as_secs_f64();
    let shares = [0, 1].map(|it| (sites[it].cpu_seconds() - before[it]) / seconds * 100.0);
    put_both(figures, ("rest_cpu", "percent"), shares);
    let total = |of: fn(u32) -> u64| sites.map(|it| float(it.pids().map(of).sum()));
    put_both(figures, ("resident", "mib"), total(resident_mib_of));
    put_both(figures, ("peak", "mib"), total(peak_mib_of));
    let masters = sites.map(|it| float(it.masters.peak_mib()));
    put_both(figures, ("master_peak", "mib"), masters);
    Ok(())
}

impl Side {
    async fn start(size: Queue, workload: &Workload, jobs: u32) -> Outcome<Self> {
        let inventory_of = |number| node(if number == 1 { 1 } else { NODE_CPUS });
        let site = full_site(workload, (size.nodes + 1, size.nodes), inventory_of).await?;
        let (ids, fill_rate) = fill(&site, workload, jobs).await?;
        let large = (0..).zip(ids).filter(|it| Job::nth(it.0).cpus > 1);
        let numbers = large.filter_map(|(_, id)| Some(id.rsplit_once('-')?.1.to_owned()));
        Ok(Self {
            site,
            waiting: numbers.collect(),
            fill_rate,
            submitted: jobs,
        })
    }

    async fn costs(&mut self, size: Queue, workload: &Workload) -> Outcome<[f64; 6]> {
        let first = self.submitted;
        self.submitted += size.calls;
        let sbatch = async |call| {
            let job = Job::nth(first + call).serial();
            let mut command = workload.arguments(self.site.command("sbatch")?, job);
            output(&mut command).await.map(drop)
        };
        let (sbatch, sbatch_cpu) = self.mean_ms(size.calls, sbatch).await?;
        let (start, start_cpu) = self.starts(size.calls).await?;
        let squeue = async |call| {
            let number = &self.waiting[self.waiting.len() * call as usize / size.calls as usize];
            let text = output(self.site.command("squeue")?.args(["-h", "-j", number])).await?;
            check_count("squeue -j", text.lines().count(), 1)
        };
        let (squeue, squeue_cpu) = self.mean_ms(size.calls, squeue).await?;
        Ok([sbatch, sbatch_cpu, start, start_cpu, squeue, squeue_cpu])
    }

    /// From the request to cancel the small node's job until the next one runs there.
    async fn starts(&self, calls: u32) -> Outcome<(f64, f64)> {
        let client = self.site.masters.client();
        let filter = Filter {
            node: SMALL_NODE.to_owned(),
            states: vec!["running".to_owned()],
            ..Filter::default()
        };
        let (revision, tasks) = client.list(Kind::Task, filter.clone()).await?;
        let request = WatchRequest {
            kinds: vec![Kind::Task.into()],
            filter: Some(filter),
            from_revision: Some(revision),
        };
        let watch = |channel| async { admin(channel).watch(request.clone()).await };
        let (mut changes, mut batch) = (client.read(watch).await?, client.batch().await?);
        let mut running = match tasks.into_iter().find_map(running_job) {
            Some(job) => job,
            None => next_job(&mut changes, "").await?,
        };
        let start = async |_| {
            let request = CancelRequest {
                jobs: vec![running.clone()],
                dry_run: false,
            };
            batch.cancel(request).await?;
            running = next_job(&mut changes, &running).await?;
            Ok(())
        };
        self.mean_ms(calls, start).await
    }

    /// The mean wall time and CPU time of calls that are made one after another.
    async fn mean_ms(
        &self,
        calls: u32,
        mut call: impl AsyncFnMut(u32) -> Outcome,
    ) -> Outcome<(f64, f64)> {
        let (begun, before) = (Instant::now(), self.site.cpu_seconds());
        for index in 0..calls {
            call(index).await?;
        }
        let each = |seconds: f64| seconds * 1_000.0 / f64::from(calls);
        let wall = each(begun.elapsed().as_secs_f64());
        Ok((wall, each(self.site.cpu_seconds() - before)))
    }
}

/// Waits until a job other than `last` runs.
async fn next_job(changes: &mut Streaming<WatchResponse>, last: &str) -> Outcome<String> {
    let next = async {
        while let Some(change) = changes.message().await? {
            let mut jobs = change.put.into_iter().filter_map(running_job);
            if let Some(job) = jobs.find(|it| it != last) {
                return Ok(job);
            }
        }
        Err(CliError::new(Code::Internal, "the watch of tasks ended"))
    };
    let late = |_| CliError::new(Code::TimedOut, "no waiting job started on the free node");
    let next = tokio::time::timeout(START_TIMEOUT, next);
    next.await.map_err(late)?
}

fn running_job(object: Object) -> Option<String> {
    let Some(object::Object::Task(task)) = object.object else {
        return None;
    };
    let is_running = task.phase() == TaskPhase::Running;
    task.run.filter(|_| is_running).map(|it| it.task)
}
