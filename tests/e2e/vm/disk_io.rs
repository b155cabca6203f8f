//! I/O limits, weights and stall times on cgroup v2. `/dev/vdb` is the disk that tasks can saturate.

use mete_test_support::containers::{Containerd, IMAGE, Release};
use rustix::process::Signal;

use super::systemd::{sh, sh_until};
use super::{AGENT, Cluster, Job};
use crate::support::until;

const QOS: &str = "/sys/fs/cgroup/io.cost.qos";

const FAIR_IO: &str = "export METE_TASKS__FAIR_IO=true";

impl Cluster {
    fn enforcement(&self, kind: &str) -> String {
        let node = self.site.json(&["node", "show", &self.site.node(AGENT)]);
        let level = node.one()["enforcement"][kind].as_str();
        level.expect("a level").to_owned()
    }

    /// A running task is shown without stall times if its agent is slow to answer.
    fn io_stall_ms(&self, job: &str) -> u64 {
        until("stall times", || {
            let task = self.site.json(&["task", "show", &format!("{job}#1")]);
            let stall = task.one()["stalls"]["io_ms"].as_u64();
            stall.ok_or_else(|| task.one().to_string())
        })
    }

    fn restart_agent(&mut self, shell: &str) {
        self.site.kill(AGENT);
        self.site.restart_under(AGENT, shell);
        self.site.wait_for_agent(AGENT);
    }
}

impl Job {
    fn directory(&self) -> String {
        format!("/sys/fs/cgroup{}", self.cgroup())
    }

    /// A shell expression for the bytes that it has read from `/dev/vdb`.
    fn bytes_read(&self) -> String {
        let pattern = r"s/^$(cat /sys/block/vdb/dev) rbytes=\([0-9]*\).*/\1/p";
        format!("$(sed -n \"{pattern}\" {}/io.stat)", self.directory())
    }
}

#[test]
#[ignore = "needs the virtual machine"]
fn io_limits_hold_and_show_as_stalls() {
    let Some(cluster) = Cluster::with_containers() else {
        return;
    };
    assert_eq!(cluster.enforcement("io-limit"), "ENFORCED");
    let work = cluster.site.arg("work");
    sh(&format!(
        "head -c 8M /dev/zero >{work}/data; sync {work}/data"
    ));
    let container = format!("--image {IMAGE} --mount {work} --chdir {work}");
    let read = "dd if=data of=/dev/null iflag=direct";
    let now = "$(busybox date +%s)";
    // Each needs 8 s at its limit. The write goes through the page cache.
    let cases = [
        ("read=1MiB", "", format!("{read} bs=128k")),
        ("read-iops=16", "", format!("{read} bs=4k count=128")),
        (
            "write=1MiB",
            "",
            "dd if=/dev/zero of=new bs=1M count=8 conv=fsync".to_owned(),
        ),
        ("1MiB", &container, format!("{read} bs=128k")),
    ];
    for (limit, kind, script) in cases {
        let flags = format!("submit --io-limit {limit} {kind}");
        // The job times itself, since containerd notes a start only after the process has begun.
        let script = format!("at={now}; {script} && echo $(({now} - at)) >seconds");
        let job = cluster.site.sh(flags.trim_end(), &script).done();
        cluster.site.mete(&["batch", "wait", &job]).done();
        let shown = cluster.site.json(&["batch", "show", &job]);
        let element = &shown.one()["elements_list"][0];
        let seconds = sh(&format!("cat {work}/seconds; rm {work}/seconds"));
        let seconds: u64 = seconds.parse().expect("a number");
        assert!(seconds >= 7, "{flags}: {seconds} s");
        let cpu_ms = element["usage"]["cpu_ms"].as_u64().expect("a usage");
        // Under emulation, a container computes for seconds, and is not stalled meanwhile.
        let waited = 8000_u64.saturating_sub(cpu_ms).max(2000);
        assert!(
            cluster.io_stall_ms(&job) >= waited / 2,
            "{flags}: {element}"
        );
    }
}

#[test]
#[ignore = "needs the virtual machine"]
fn io_weights_divide_a_busy_disk() {
    let mut site = Cluster::site();
    let prefix = ["env", "METE_DEVICES__COMMON=/dev/vdb"];
    site.set_prefix(AGENT, prefix.map(str::to_owned).to_vec());
    let mut cluster = Cluster::start(site, &["--containers", "off"], None);
    cluster.restart_agent(FAIR_IO);
    assert_eq!(cluster.enforcement("io-weight"), "ENFORCED");
    let read = "dd if=/dev/vdb of=/dev/null iflag=direct bs=4M";
    // Without weights, the deeper queue would get two thirds.
    let greedy = format!("{read} & {read} & {read} & exec $MARKED {read}");
    let starved = cluster.submit("--io-weight 10", &greedy);
    let other = cluster.submit("", &format!("{read} & exec $MARKED {read}"));
    let (few, many) = (starved.bytes_read(), other.bytes_read());
    sh_until(&format!(
        "few={few} many={many}; sleep 5; [ $(({many} - many)) -gt $((3 * ({few} - few))) ]"
    ));
    assert!(cluster.io_stall_ms(&starved.id) >= 2500);
    cluster.cancel(&[&starved, &other]);
}

#[test]
#[ignore = "needs the virtual machine"]
fn io_settings_survive_restart_and_reload() {
    let site = Cluster::site();
    let Some(mut containerd) = Containerd::start(Release::Packaged, &site.path("containerd"))
    else {
        return;
    };
    containerd.use_systemd_cgroups();
    let socket = containerd.socket().display().to_string();
    let mut cluster = Cluster::start(site, &["--containers", &socket], Some(containerd));
    cluster.restart_agent(FAIR_IO);
    let flags = "--io-weight 300 --io-limit write=5MB";
    let process = cluster.idle(flags);
    let container = cluster.idle(&format!("{flags} --image {IMAGE}"));
    let (own, pod) = (process.directory(), format!("{}/..", container.directory()));
    let is_set = format!(
        "[ $(cat {own}/io.max {pod}/io.max | grep -c ' rbps=max wbps=5000000 ') = 4 ] && \
         [ $(cat {own}/io.weight {pod}/../io.weight | grep -cx 'default 300') = 2 ]"
    );
    sh(&is_set);
    cluster.site.signal(AGENT, Signal::STOP);
    sh(&format!("systemctl daemon-reload && {is_set}"));

    let disk = sh("cat /sys/block/vda/dev");
    sh(&format!(
        "echo {disk} wbps=max | tee {own}/io.max {pod}/io.max; echo 100 >{own}/io.weight"
    ));
    cluster.restart_agent(FAIR_IO);
    sh_until(&format!("{is_set} && grep 300 {own}/../io.weight"));
    cluster.cancel(&[&process, &container]);
}

#[test]
#[ignore = "needs the virtual machine"]
fn iocost_yields_to_the_site() {
    let mut cluster = Cluster::start(Cluster::site(), &["--containers", "off"], None);
    let enabled = || sh(&format!("grep -c enable=1 {QOS} || true"));
    assert_eq!(enabled(), "0");
    cluster.restart_agent(FAIR_IO);
    assert_eq!(enabled(), "2");
    let disk = sh("cat /sys/block/vdb/dev");
    let qos = || sh(&format!("grep '^{disk} ' {QOS}"));
    let agents = qos();
    sh(&format!("echo {disk} rlat=7000 >{QOS}"));
    let sites = qos();

    cluster.restart_agent("true");
    assert_eq!((enabled(), qos()), ("1".to_owned(), sites.clone()));
    assert_eq!(cluster.enforcement("io-weight"), "ACCOUNTED_ONLY");
    let check = cluster.site.cli("agent check").to_string();
    assert!(check.contains("vda (the agent enables iocost)"), "{check}");
    assert_eq!(enabled(), "1");

    cluster.restart_agent(FAIR_IO);
    assert_eq!((enabled(), qos()), ("2".to_owned(), sites));
    sh(&format!("echo {disk} enable=0 >{QOS}"));
    cluster.restart_agent(FAIR_IO);
    assert_eq!(enabled(), "1");
    assert_eq!(cluster.enforcement("io-weight"), "ACCOUNTED_ONLY");
    sh(&format!("echo {agents} >{QOS}"));
}
