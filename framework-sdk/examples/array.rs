//! Runs a command once for each index, two at a time, and prints each outcome. It repeats
//! interrupted runs, avoids a node that cannot start them, and continues after its own restart.
//!
//! `cargo run -p mete-sdk --example array -- ROLE COUNT LIMIT_SECONDS COMMAND...`

use std::time::Duration;

use mete_sdk::store::Write;
use mete_sdk::{
    Claim, Code, Connected, Framework, Launch, Offers, Result, RunId, Runner, Session, TaskId,
    TaskPhase, TaskSpec, TaskUpdate,
};

const THROTTLE: usize = 2;
const RETRY: &str = "retry";

#[derive(Default)]
struct Item {
    index: String,
    /// The outcome of each attempt so far.
    history: Vec<String>,
    node: Option<String>,
}

impl Item {
    fn attempt(&self) -> u32 {
        u32::try_from(self.history.len() + 1).unwrap_or(u32::MAX)
    }

    fn is_open(&self) -> bool {
        self.history.iter().all(|it| it == RETRY)
    }
}

struct Array {
    spec: TaskSpec,
    items: Vec<Item>,
    bad_node: Option<String>,
}

impl Array {
    async fn claim(&self, s: &Session) -> Result<()> {
        if !self.items.iter().any(Item::is_open) {
            return s.teardown().await;
        }
        for item in self.items.iter().filter(|it| it.is_open()).take(THROTTLE) {
            let mut claim = Claim::cpu_milli(40).memory_mib(64).count(item.attempt());
            if let Some(node) = &self.bad_node {
                claim = claim.only_where(&format!("node!={node}"));
            }
            s.want(item.index.as_str(), claim).await?;
        }
        Ok(())
    }
}

impl Framework for Array {
    async fn connected(&mut self, s: &Session, _: Connected) -> Result<()> {
        for item in &mut self.items {
            if let Some(record) = s.store().get(item.index.as_str()).await? {
                let text = String::from_utf8_lossy(&record.value);
                item.history = text.split(' ').map(String::from).collect();
            }
        }
        self.claim(s).await
    }

    async fn offers(&mut self, _: &Session, offers: &mut Offers) -> Result<()> {
        for item in &mut self.items {
            if let Some(slot) = offers.take(&item.index) {
                item.node = Some(slot.node.clone());
                let run = RunId::new(TaskId::new(&item.index)?, item.attempt());
                let spec = self.spec.clone().env("METE_INDEX", &item.index);
                offers.launch_as(slot, Launch::new(run, spec.run.into()));
            }
        }
        Ok(())
    }

    #[expect(clippy::print_stdout, reason = "an example shows what happens")]
    async fn update(&mut self, s: &Session, u: TaskUpdate) -> Result<()> {
        let index = u.task.as_str();
        let item = self.items.iter_mut().find(|it| it.index == index);
        let Some(item) = item.filter(|_| u.is_terminal()) else {
            return Ok(());
        };
        if u.attempt == item.attempt() {
            let outcome = match (u.phase, u.reason) {
                (_, Some(Code::TimeLimit)) => "timeout",
                (_, Some(Code::ExecFailed | Code::PrepareFailed)) => {
                    self.bad_node.clone_from(&item.node);
                    RETRY
                }
                (TaskPhase::Finished, _) => "completed",
                (TaskPhase::Killed | TaskPhase::Lost, _) => RETRY,
                _ => "failed",
            };
            println!("{index} {outcome}");
            item.history.push(outcome.to_owned());
        }
        let record = Write::new().put(index, item.history.join(" "));
        s.store().write(record).await?;
        self.claim(s).await
    }
}

#[tokio::main]
async fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, role, count, limit, command @ ..] = args.as_slice() else {
        return Err("usage: array ROLE COUNT LIMIT_SECONDS COMMAND...".into());
    };
    let items = (0..count.parse::<u32>()?).map(|index| Item {
        index: index.to_string(),
        ..Item::default()
    });
    let array = Array {
        spec: TaskSpec::command("array", command).time_limit(Duration::from_secs(limit.parse()?)),
        items: items.collect(),
        bad_node: None,
    };
    let runner = Runner::from_env()?.name("array").role(role);
    Ok(runner.run(array).await?)
}
