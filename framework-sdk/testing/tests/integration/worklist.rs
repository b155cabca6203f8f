//! The work list of `docs/develop/tutorial.md`. `test_tutorials.py` checks that it has this text.

use std::collections::BTreeMap;

use mete_sdk::store::Write;
use mete_sdk::{
    Claim, Connected, Framework, Launch, Offers, Reclaim, Result, RunId, Runner, Session, TaskId,
    TaskPhase, TaskSpec, TaskUpdate,
};

const MAX_FAILURES: usize = 3;

struct Item {
    command: String,
    /// The outcome of each attempt so far.
    history: Vec<String>,
}

impl Item {
    fn attempt(&self) -> u32 {
        self.history.len() as u32 + 1
    }

    fn is_done(&self) -> bool {
        let count = |outcome| self.history.iter().filter(|it| *it == outcome).count();
        count("ok") > 0 || count("failed") >= MAX_FAILURES
    }

    async fn claim_next_attempt(&self, s: &Session, name: &str) -> Result<()> {
        if self.is_done() {
            return Ok(());
        }
        let claim = Claim::cpus(1).memory_mib(128).ports(1);
        s.want(name, claim.count(self.attempt())).await
    }
}

struct WorkList(BTreeMap<String, Item>);

impl WorkList {
    fn new(commands: &str) -> Self {
        let items = commands.lines().zip(1..).map(|(line, number)| {
            let (command, history) = (line.to_owned(), Vec::new());
            (format!("line-{number}"), Item { command, history })
        });
        Self(items.collect())
    }

    async fn end_if_done(&self, s: &Session) -> Result<()> {
        if !self.0.values().all(Item::is_done) {
            return Ok(());
        }
        for (name, item) in &self.0 {
            println!("{name}: {}", item.history.join(" "));
        }
        s.teardown().await
    }
}

impl Framework for WorkList {
    async fn connected(&mut self, s: &Session, _: Connected) -> Result<()> {
        for (name, item) in &mut self.0 {
            if let Some(record) = s.store().get(name.as_str()).await? {
                let text = String::from_utf8_lossy(&record.value);
                item.history = text.split(' ').map(String::from).collect();
            }
            item.claim_next_attempt(s, name).await?;
        }
        self.end_if_done(s).await
    }

    async fn offers(&mut self, _: &Session, offers: &mut Offers) -> Result<()> {
        for (name, item) in &self.0 {
            if let Some(slot) = offers.take(name) {
                println!("{name} gets {}:{}", slot.node, slot.resources.ports());
                let run = RunId::new(TaskId::new(name)?, item.attempt());
                let spec = TaskSpec::command(name, ["sh", "-c", &item.command]);
                offers.launch_as(slot, Launch::new(run, spec.run.into()));
            }
        }
        Ok(())
    }

    async fn update(&mut self, s: &Session, u: TaskUpdate) -> Result<()> {
        let name = u.task.as_str();
        let Some(item) = self.0.get_mut(name).filter(|_| u.is_terminal()) else {
            return Ok(());
        };
        if u.attempt == item.attempt() {
            let outcome = match u.phase {
                TaskPhase::Finished => "ok",
                TaskPhase::Killed | TaskPhase::Lost => "interrupted",
                _ => "failed",
            };
            item.history.push(outcome.to_owned());
        }
        let record = Write::new().put(name, item.history.join(" "));
        s.store().write(record).await?;
        item.claim_next_attempt(s, name).await?;
        self.end_if_done(s).await
    }

    async fn reclaim(&mut self, s: &Session, notice: Reclaim) -> Result<()> {
        s.kill(&notice.runs, None, "preempted").await?;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let path = std::env::args().nth(1).ok_or("usage: worklist FILE")?;
    let list = WorkList::new(&std::fs::read_to_string(path)?);
    let runner = Runner::from_env()?.name("worklist").role("dev");
    Ok(runner.run(list).await?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mete_testing::{Expect, TestBroker, conformance};

    use super::WorkList;

    #[tokio::test(start_paused = true)]
    async fn survives_faults() {
        let list = || WorkList::new("true\ntrue\ntrue");
        conformance(list, Expect::until_finished(3).and_ends()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn gives_up_after_three_failures() -> mete_sdk::Result<()> {
        let broker = TestBroker::builder()
            .node("n1", |node| node.tasks_run(Duration::from_secs(1), 1))
            .start()
            .await;
        let mut list = broker.run(WorkList::new("false"));
        list.ended(Duration::from_secs(60)).await?;
        assert_eq!(broker.tasks().launched(), 3);
        Ok(())
    }
}
