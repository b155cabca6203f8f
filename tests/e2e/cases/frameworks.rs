//! Frameworks that hoard offers, are superseded or torn down, or lose their master.

use std::time::{Duration, Instant};

use mete_sdk::{Claim, Code, Error, Session, SessionConfig, TaskPhase, TaskSpec};
use serde_json::Value;

use crate::support::framework::{Raw, run, runtime};
use crate::support::{self, DEADLINE, Site, holds, until};

fn sum_cpu(items: &[Value], field: &str) -> u64 {
    items
        .iter()
        .filter_map(|item| item[field]["cpu_milli"].as_u64())
        .sum()
}

#[test]
fn unresponsive_framework_cannot_starve_others() {
    let site = Site::dev(&[]);
    runtime().block_on(async {
        let mut hoarder = Raw::open(&site, "hoarder", "dev").await;
        let claim = Claim::cpu_milli(100).memory_mib(16).count(1_000);
        hoarder.session.want("all", claim).await.expect("declared");
        hoarder.offer("all").await;
        let total = sum_cpu(site.json(&["node", "list"]).items(), "total");
        let mut max_offered = 0;
        let started = Instant::now();
        let mut runs = 0;
        // Longer than an offer's lifetime, so that offers expire and are made again.
        while started.elapsed() < Duration::from_secs(12) {
            let offers = site.json(&["offer", "list", "--framework", "hoarder"]);
            max_offered = max_offered.max(sum_cpu(offers.items(), "resources"));
            let answer = site.mete(&["run", "--cpus", "0.1", "--", "echo", "served"]);
            assert_eq!(answer.done(), "served");
            runs += 1;
            hoarder.listen(Duration::from_millis(50)).await;
        }
        assert!(runs >= 3, "only {runs} commands ran beside the hoarder");
        assert!(max_offered > 0, "nothing was out to the hoarder");
        assert!(
            max_offered <= total / 4 + 100,
            "{max_offered} of {total} milli-CPU were out to it"
        );
        assert!(!hoarder.rescinded.is_empty(), "no offer expired");
        let nodes = site.json(&["node", "list"]);
        assert_eq!(
            sum_cpu(nodes.items(), "granted"),
            0,
            "offered is not granted: {}",
            nodes.0
        );
    });
}

#[test]
fn refusals_have_distinct_errors() {
    let site = Site::with_master();
    runtime().block_on(async {
        let config = |name: &str, role: &str| {
            let mut config = SessionConfig::new(vec![site.address().to_owned()], name, role);
            config.failover_timeout = Some(Duration::from_secs(600));
            config
        };
        let open_error = async |config: SessionConfig| {
            let (session, _events) = Session::open(config).expect("a good configuration");
            let ready = tokio::time::timeout(DEADLINE, session.ready()).await;
            ready.expect("an answer in time").expect_err("refused")
        };
        let denied = open_error(config("nobody", "nope")).await;
        assert!(matches!(denied, Error::Denied(_)), "{denied:?}");

        let (first, _first_events) = Session::open(config("same", "dev")).expect("good");
        first.ready().await.expect("it stands");
        let id = first.framework_id();
        let (second, _second_events) = Session::open(config("same", "dev")).expect("good");
        second.ready().await.expect("it stands");
        assert_eq!(second.framework_id(), id, "the same framework");
        let superseded = first.want("c", Claim::cpus(1)).await.expect_err("fenced");
        assert!(matches!(superseded, Error::Superseded), "{superseded:?}");

        let wrong = second
            .want("c", Claim::new().count(1))
            .await
            .expect_err("an empty shape");
        assert!(matches!(wrong, Error::Invalid(_)), "{wrong:?}");
        let missing = second
            .want_more("none", 1)
            .await
            .expect_err("no such claim");
        assert_eq!(missing.code(), Some(Code::NotFound), "{missing:?}");

        second
            .want("c", Claim::cpus(1))
            .await
            .expect("a refusal ends nothing");
        site.mete(&["framework", "rm", "same", "--yes"]).done();
        let torn_down = second
            .want("d", Claim::cpus(1))
            .await
            .expect_err("ended on purpose");
        assert!(matches!(torn_down, Error::TornDown), "{torn_down:?}");
        assert!(torn_down.is_final() && superseded.is_final() && !wrong.is_final());

        // Without a master, the session keeps retrying and stays open.
        let mut unreachable = config("away", "dev");
        unreachable.masters = vec![format!("127.0.0.1:{}", support::free_port())];
        let (session, _events) = Session::open(unreachable).expect("good");
        let waited = tokio::time::timeout(Duration::from_secs(2), session.ready()).await;
        assert!(
            waited.is_err() && session.closed().is_none(),
            "it still looks for a master"
        );
    });
}

#[test]
fn name_is_reusable_after_teardown() {
    let mut site = Site::with_master();
    site.start_agent("n1", &[]);
    runtime().block_on(async {
        let mut raw = Raw::open(&site, "k8s", "dev").await;
        let before = raw.session.framework_id().expect("an id");
        let write = mete_sdk::store::Write::new().put(b"a".as_slice(), b"1".as_slice());
        raw.session.store().write(write).await.expect("written");
        let claim = Claim::cpu_milli(100).memory_mib(16).count(1);
        raw.session.want("c", claim).await.expect("declared");
        let offer = raw.offer("c").await;
        let one = run("t", 1);
        let spec = TaskSpec::command("t", ["sleep", "1000"]);
        assert!(raw.launch_one(&offer, &one, &spec).await.outcome.is_ok());
        raw.reaches(&one, TaskPhase::Running).await;
        raw.session.teardown().await.expect("torn down");

        let again = Raw::open(&site, "k8s", "dev").await;
        let after = again.session.framework_id().expect("an id");
        assert_ne!(after, before, "a new framework");
        assert_eq!(
            again.session.snapshot().claims,
            [],
            "no claims of the old one"
        );
        assert_eq!(again.session.snapshot().runs, [], "no runs of the old one");
        let records = again
            .session
            .store()
            .list(b"".as_slice())
            .await
            .expect("read");
        assert_eq!(records, [], "no records of the old one");
        until("the old one's task to be gone", || {
            let nodes = site.json(&["node", "list"]);
            let node = nodes.find("name", &site.node("n1"))?;
            holds(node["granted"]["cpu_milli"] == 0, || node.to_string())
        });
    });
}

#[test]
fn session_reconnects_after_master_crash() {
    let mut site = Site::with_master();
    runtime().block_on(async {
        let mut raw = Raw::open(&site, "steady", "dev").await;
        let before = (raw.session.framework_id(), raw.session.incarnation());
        raw.session
            .want("c", Claim::cpus(1).count(3))
            .await
            .expect("declared");
        for round in 1..=3 {
            site.kill("master");
            site.restart("master");
            site.wait_for_master();
            let start = Instant::now();
            raw.until("the session to stand again", |raw| {
                (raw.connected > round).then_some(())
            })
            .await;
            let elapsed = start.elapsed();
            assert!(
                elapsed < Duration::from_secs(10),
                "it took {elapsed:?} after the master led"
            );
            assert_eq!(
                (raw.session.framework_id(), raw.session.incarnation()),
                before
            );
            let claim = raw.session.claim("c").expect("the claim is kept");
            assert_eq!(claim.claim.count, 3);
        }
    });
}

#[test]
fn driver_waits_until_workers_fit() {
    let site = Site::dev(&[]);
    runtime().block_on(async {
        let mut raw = Raw::open(&site, "sets", "dev").await;
        let small = || Claim::cpu_milli(10).memory_mib(16);
        let set = |count| small().together(count).set_of(&["driver", "workers"], 2);
        for (id, claim) in [
            ("driver", set(1)),
            ("workers", set(3).only_where("rack=none")),
            ("later", small()),
        ] {
            raw.session.want(id, claim).await.expect("declared");
        }
        raw.offer("later").await;
        assert!(raw.offers.is_empty(), "{:?}", raw.offers);
        raw.session.want("workers", set(3)).await.expect("changed");
        let (driver, workers) = (raw.offer("driver").await, raw.offer("workers").await);
        assert!(driver.bundle.is_some() && driver.bundle == workers.bundle);
    });
}
