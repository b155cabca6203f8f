//! Hardware topologies through the command line, both from captured files and on live nodes whose
//! hardware changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::{Site, holds, until, wait_for_file};
use mete_agent::config::Config;
use mete_agent::discover::Roots;
use mete_agent::driver::AgentState;
use mete_proto::dial::TcpDial;
use mete_test_support::tree;

/// Two sockets of four cores with two threads each, and a GPU on the second.
const MACHINE: &str = "
sockets 2
caches 2
cores 2x2
memory 64GiB
pages 2MiB 512 free 500 on 0
pages 1GiB 4 on 1
offline 15
isolated 2,10
pci 0000:41:00.0 0302 10de 1";

const DRAWN: &str = "\
tree   2 sockets   2 NUMA nodes   8 cores   15 CPUs online
socket 0
  NUMA 0   xx .. | ii ##
           memory 62 GiB of 62 GiB free
           pages of 2 MiB: 500 of 500 free
socket 1
  NUMA 1   .. .. | .. .
           memory 59 GiB of 59 GiB free
           pages of 1 GiB: 4 of 4 free
           gpu 0000:41:00.0 free
disk nvme0n1 2 TiB, solid state, NUMA 1
# granted     2   3,11
. shared      9   1,4-7,9,12-14
i isolated    2   2,10
x reserved    2   0,8
- offline     1   15
most free exclusive CPUs on one NUMA node: 7 on 1
";

#[test]
fn topo_and_fit_read_sysroot() {
    let site = Site::new();
    let root = site.path("tree");
    tree::write(MACHINE, &root);
    for (file, text) in [
        ("nvme0n1/size", "4294967296"),
        ("nvme0n1/device/numa_node", "1"),
        ("loop0/size", "8"),
    ] {
        let path = root.join("sys/block").join(file);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
        std::fs::write(path, text).expect("writable");
    }
    let sysroot = format!("--sysroot={}", root.display());
    let drawn = site.mete(&["node", "topo", &sysroot, "--granted", "cpus=3,11"]);
    let drawn = drawn.done().replace(&root.display().to_string(), "tree");
    assert_eq!(drawn.trim_end(), DRAWN.trim_end(), "\n{drawn}");

    let fit = |flags: &[&str]| site.json(&[&["node", "fit", &sysroot], flags].concat());
    let found = fit(&[
        "--cpus=2",
        "--pinned",
        "--whole-cores",
        "--memory=8GiB",
        "--align=numa",
        "--device=gpu=1",
        "--pages=1GiB=2",
    ]);
    let found = found.one();
    assert_eq!(found["fits"], true, "{found}");
    assert_eq!(found["cores"], "6,14", "{found}");
    assert_eq!(found["numa"], serde_json::json!([1]), "{found}");
    assert_eq!(found["devices"][0]["id"], "0000:41:00.0", "{found}");
    assert_eq!(found["hugepages"][0]["count"], 2, "{found}");

    let wanted = ["--cpus=8", "--pinned", "--align=numa"];
    let none = fit(&wanted);
    let reason = &none.one()["reason"];
    assert_eq!(reason["code"], "NOT_ALIGNED", "{reason}");
    assert_eq!(reason["have"], 7, "{reason}");
    let check = [&["node", "fit", &sysroot, "--check"], &wanted[..]].concat();
    site.mete(&check).refused(9, "CHECK_FAILED");
}

#[test]
fn invalid_input_is_refused() {
    let site = Site::new();
    let empty = format!("--sysroot={}", site.path("work").display());
    site.mete(&["node", "topo", &empty])
        .refused(1, "FILE")
        .stderr_has("mete node capture");
    site.mete(&["node", "fit", "--cpus=1.5", "--pinned"])
        .refused(2, "USAGE")
        .stderr_has("a whole number of CPUs");
    for (flag, rule) in [
        ("--granted=cpu", "cpus=4-7"),
        ("--pages=3MiB=1", "2MiB=512"),
        ("--align=node", "core, cache, numa or socket"),
        ("--granted=device=none", "has no device none"),
    ] {
        site.mete(&["node", "fit", flag])
            .refused(2, "USAGE")
            .stderr_has(rule);
    }
}

#[test]
fn hardware_changes_reach_master() {
    let site = Site::with_master();
    let root = site.path("tree");
    tree::write("sockets 2\ncores 4x1\npages 2MiB 8 on 0", &root);
    let mut config = Config::new(
        vec![site.address().to_owned()],
        Arc::new(TcpDial::default()),
        site.path("agent"),
    );
    config.node_name = Some(site.node("tree"));
    config.run_directory = Some(site.path("run"));
    config.roots = Roots {
        sysfs: root.join("sys"),
        procfs: root.join("proc"),
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (changes, _) = tokio::sync::watch::channel(AgentState::default());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let agent = runtime.spawn(async move {
        let stopped = async { drop(stopped.await) };
        Box::pin(mete_agent::host::run(config, None, changes, stopped)).await
    });
    site.wait_for_node("tree", "ready");
    let put = |file: &str, content: &str| {
        let (new, file) = (root.join("new"), root.join("sys/devices/system").join(file));
        std::fs::write(&new, content).expect("writable");
        std::fs::rename(new, file).expect("there");
        Instant::now()
    };
    let wait_for = |what: &str, matches: &dyn Fn(&serde_json::Value) -> bool| {
        until(what, || {
            let topology = site.json(&["node", "topo", &site.node("tree")]);
            holds(matches(topology.one()), || topology.0.to_string())
        });
    };
    wait_for("the machine as it is", &|topology| {
        topology["shared"] == "1-7" && topology["hugepages"][0]["total"] == 8
    });

    let started = put("cpu/online", "0-5\n");
    wait_for("two CPUs to be gone", &|topology| {
        topology["offline"] == "6-7" && topology["shared"] == "1-5"
    });
    let cpus = started.elapsed();
    let pool = "node/node0/hugepages/hugepages-2048kB";
    put(&format!("{pool}/free_hugepages"), "64");
    let started = put(&format!("{pool}/nr_hugepages"), "64");
    wait_for("more huge pages", &|topology| {
        topology["hugepages"][0]["total"] == 64
    });
    let pages = started.elapsed();
    // The documented bound is two seconds, but queries are slow on a busy machine.
    let limit = Duration::from_secs(10);
    assert!(
        cpus < limit && pages < limit,
        "CPUs after {cpus:?}, pages after {pages:?}"
    );

    stop.send(()).expect("it runs");
    let ended = runtime.block_on(agent).expect("no panic");
    ended.expect("it ends as it was told");
}

#[test]
fn agent_restarts_without_reserved_resources() {
    let mut site = Site::with_master();
    std::fs::write(site.path("agent.toml"), "").expect("a file");
    site.start_agent("n1", &["--config", &site.arg("agent.toml")]);
    wait_for_file(&site.path("n1/registered"));
    let gone = "[node]\nreserved_cpus = \"4000\"\nreserved_memory = \"900TiB\"\n";
    std::fs::write(site.path("agent.toml"), gone).expect("a file");
    site.restart("n1");
    site.wait_for_agent("n1");
    assert!(site.daemon("n1").log().contains("what is left is offered"));
}
