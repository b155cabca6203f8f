//! The test invocation of every command, and the cluster fixture that they run against.

use crate::support::{CLIENT, Site, free_port, holds, until};

/// What a command prints with `-o json`.
#[derive(Clone, Copy)]
pub(crate) enum Prints {
    /// An envelope of this kind.
    Kind(&'static str),
    /// Lines, each one of these objects.
    Lines(&'static str),
}

/// An introductory quota scenario.
const SCENARIO: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/docs/operate/scenarios/w01.toml"
);

/// The cluster and files that the commands need.
pub(crate) struct Fixture {
    pub(crate) site: Site,
    /// A secure master, for the commands that an open cluster refuses.
    pub(crate) secure: Site,
    login_token: String,
    running: String,
    huge: String,
    done: String,
    nodes: String,
    pods: String,
    trace: String,
    initialized: String,
    backup: String,
    bundle: String,
    captured: String,
    restored: String,
    /// A file in a task, and where it is copied to.
    copied: [String; 2],
    plan: String,
    ticket: String,
    /// The history database, and a copy of it.
    histories: [String; 2],
}

/// An offer id that does not exist.
const NO_OFFER: &str = "o-1-99999";

const NODES: &str = "sn,cpu_milli,memory_mib,gpu,model\nn-1,64000,262144,2,P100\n";

const PODS: &str = "\
name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,\
scheduled_time
p-1,6000,12288,1,1000,,LS,Running,0,12000,0
p-2,1000,1024,0,0,,BE,Running,10,12000,12
";

/// It restricts none of the jobs here.
const POLICY: &str = "\
[cluster]
cap_per_user = { jobs = 1000 }
[qos.short]
max_time = '1h'
[quota.roles.render]
weight = 3
";

/// Lowers a role's limit below its usage, which opens a ticket with an hour of grace.
fn open_ticket(site: &Site) -> String {
    let limit = [
        "--limit",
        "cpu=0.05",
        "--limit-delay",
        "0s",
        "--grace",
        "1h",
    ];
    site.mete(&[&["quota", "set", "render"], &limit[..]].concat())
        .done();
    let ticket = || {
        let tickets = site.json(&["ticket", "list"]);
        let first = tickets.texts("name").first().map(|id| (*id).to_owned());
        first.ok_or_else(|| tickets.0.to_string())
    };
    until("a ticket for what is above the limit", ticket)
}

/// Starts a secure master, and returns its first token for login hosts.
fn secure_master() -> (Site, String) {
    let mut site = Site::new();
    let sockets = format!("METE_SOCKET_DIR={}", site.arg("sockets"));
    site.set_prefix(CLIENT, vec!["env".to_owned(), sockets]);
    let (state, address) = (site.arg("master"), format!("127.0.0.1:{}", free_port()));
    let init = ["master", "init", "--secure", "--state-dir", &state];
    let initialized = site.json(&[&init[..], &["--advertise", &address]].concat());
    let token = initialized.one()["tokens"]["login"]
        .as_str()
        .expect("a token");
    site.set_address(&address);
    site.start_initialized_master();
    (site, token.to_owned())
}

pub(crate) fn fixture() -> Fixture {
    let site = Site::dev(&["--nodes", "1", "--fake", "3", "--role", "render"]);
    let submit = |flags: &[&str]| site.mete(&[&["submit"], flags].concat()).done();
    let running = submit(&["--name", "calm", "--cpus", "0.1", "--", "sleep", "1000"]);
    let huge = submit(&[
        "--name", "huge", "--cpus", "5000", "--array", "0-9", "--", "sleep", "9",
    ]);
    let done = submit(&[
        "--name",
        "done",
        "--cpus",
        "0.1",
        "--",
        "sh",
        "-c",
        "echo hi; exit 3",
    ]);
    let beyond = submit(&["--role", "render", "--cpus", "0.1", "--", "sleep", "1000"]);
    until("two to run, one to wait, one to be over", || {
        let jobs = site.json(&["batch", "list", "-A"]);
        let ok = jobs.find("job", &running)?["state"] == "RUNNING"
            && jobs.find("job", &beyond)?["state"] == "RUNNING"
            && jobs.find("job", &huge)?["pending"] != 0
            && jobs.find("job", &done)?["state"] == "FAILED";
        holds(ok, || jobs.0.to_string())
    });
    let (nodes, pods) = (site.arg("work/nodes.csv"), site.arg("work/pods.csv"));
    std::fs::write(&nodes, NODES).expect("a file");
    std::fs::write(&pods, PODS).expect("a file");
    let trace = site.arg("work/jobs.swf");
    let jobs = "1 0 0 60 4 -1 -1 4 60 -1 1 7 1 -1 -1 1 -1 -1\n";
    std::fs::write(&trace, jobs).expect("a file");
    std::fs::write(site.path("work/policy.toml"), POLICY).expect("a file");
    let conf = "NodeName=n1\nPartitionName=all Nodes=n1 MaxTime=60\n";
    std::fs::write(site.path("work/slurm.conf"), conf).expect("a file");
    let initialized = site.arg("founded");
    let (backup, restored) = (site.arg("backup"), site.arg("restored"));
    let (bundle, captured) = (site.arg("bundle"), site.arg("machine.tar"));
    let copied = [format!("{running}:/etc/hostname"), site.arg("copied")];
    let ticket = open_ticket(&site);
    let plan = site.json(&["quota", "plan", "render", "--weight=2"]);
    let plan = plan.one()["name"].as_str().expect("a plan").to_owned();
    let (secure, login_token) = secure_master();
    let homes = crate::support::reap::entries(&site.path("tmp")).into_iter();
    let history = homes
        .map(|it| it.join("history.db"))
        .find(|it| it.exists())
        .expect("a history");
    Fixture {
        histories: [history.display().to_string(), site.arg("copy.db")],
        secure,
        login_token,
        ticket,
        running,
        huge,
        done,
        nodes,
        pods,
        trace,
        initialized,
        backup,
        bundle,
        captured,
        restored,
        copied,
        plan,
        site,
    }
}

/// A command with its arguments, expected exit code and output.
pub(crate) type Invocation<'a> = (&'static str, Vec<&'a str>, i32, Prints);

/// The commands that use the fixture, in an order in which they succeed.
pub(crate) fn invocations(fixture: &Fixture) -> Vec<Invocation<'_>> {
    use Prints::{Kind, Lines};
    let (running, huge, done) = (
        fixture.running.as_str(),
        fixture.huge.as_str(),
        fixture.done.as_str(),
    );
    let quick = ["--cpus", "0.1", "--", "true"];
    let set = ["set", "other", "--master", "127.0.0.1:1"];
    vec![
        ("status", vec![], 0, Kind("Status")),
        ("kube manifests", vec![], 0, Kind("KubeManifests")),
        ("top", vec![], 0, Kind("Top")),
        ("why", vec!["job", huge], 0, Kind("Why")),
        ("events", vec!["--since", "1h"], 0, Kind("EventList")),
        ("rebalance", vec![], 0, Kind("MoveList")),
        ("node list", vec![], 0, Kind("NodeList")),
        ("node show", vec!["n1"], 0, Kind("Node")),
        (
            "node deactivate",
            vec!["f00003"],
            0,
            Kind("NodeDeactivated"),
        ),
        (
            "node reactivate",
            vec!["f00003"],
            0,
            Kind("NodeReactivated"),
        ),
        ("node rm", vec!["f00003", "--yes"], 0, Kind("NodeRemoved")),
        ("node gpus", vec![], 0, Kind("GpuList")),
        ("node check", vec!["n1"], 1, Kind("NodeCheck")),
        ("node topo", vec!["n1"], 0, Kind("NodeTopology")),
        ("node fit", vec!["--cpus=1", "--pinned"], 0, Kind("NodeFit")),
        (
            "node capture",
            vec![&fixture.captured, "--force"],
            0,
            Kind("NodeCaptured"),
        ),
        (
            "node drain",
            vec!["n1", "--deadline=5m", "--dry-run"],
            0,
            Kind("NodeDrained"),
        ),
        ("ticket list", vec!["--all"], 0, Kind("TicketList")),
        ("ticket show", vec![&fixture.ticket], 0, Kind("Ticket")),
        (
            "ticket cancel",
            vec![&fixture.ticket],
            0,
            Kind("TicketCancelled"),
        ),
        ("framework list", vec![], 0, Kind("FrameworkList")),
        ("framework show", vec!["batch"], 0, Kind("Framework")),
        (
            "framework set",
            vec!["batch", "--revive"],
            0,
            Kind("FrameworkSet"),
        ),
        ("offer list", vec![], 0, Kind("OfferList")),
        ("offer history", vec![], 0, Kind("OfferHistory")),
        ("offer show", vec![NO_OFFER], 3, Kind("Offer")),
        ("offer rescind", vec![NO_OFFER], 3, Kind("RescindedOffers")),
        ("task list", vec![], 0, Kind("TaskList")),
        ("task show", vec![running], 0, Kind("Task")),
        ("task logs", vec![done], 0, Lines("log_line")),
        (
            "task exec",
            vec![running, "--", "sh", "-c", "exit 3"],
            3,
            Kind("CommandEnd"),
        ),
        (
            "task cp",
            fixture.copied.iter().map(String::as_str).collect(),
            0,
            Kind("Copied"),
        ),
        (
            "batch exec",
            vec![running, "--", "true"],
            0,
            Kind("CommandEnd"),
        ),
        ("quota tree", vec![], 0, Kind("RoleList")),
        // Before anything else changes the roles.
        (
            "quota apply",
            vec!["--plan", &fixture.plan],
            0,
            Kind("QuotaApplied"),
        ),
        ("quota set", vec!["ml", "--weight=2"], 0, Kind("RoleSet")),
        ("quota show", vec!["ml"], 0, Kind("Role")),
        ("quota export", vec![], 0, Kind("QuotaExport")),
        ("quota history", vec!["ml"], 0, Kind("QuotaHistory")),
        ("usage report", vec![], 0, Kind("UsageReport")),
        ("usage retention", vec!["730d"], 0, Kind("UsageRetention")),
        ("admin clock sync", vec![], 0, Kind("ClockSynced")),
        (
            "admin history prune",
            vec![&fixture.histories[0], "--before", "1d"],
            0,
            Kind("HistoryPruned"),
        ),
        (
            "admin history copy",
            vec![&fixture.histories[0], &fixture.histories[1]],
            0,
            Kind("HistoryCopied"),
        ),
        (
            "quota plan",
            vec!["ml", "--guarantee=cpu=1", "--limit=cpu=2"],
            0,
            Kind("QuotaPlan"),
        ),
        (
            "calendar book",
            vec![
                "b",
                "--role=ml",
                "--guarantee=cpu=0.1",
                "--start=now+9d",
                "--duration=1h",
            ],
            0,
            Kind("CalendarChanged"),
        ),
        (
            "calendar maintain",
            vec![
                "m",
                "--nodes=all",
                "--start=now+20d",
                "--duration=1h",
                "--running=keep",
            ],
            0,
            Kind("CalendarChanged"),
        ),
        (
            "calendar set",
            vec!["b", "--duration=2h"],
            0,
            Kind("CalendarChanged"),
        ),
        ("calendar list", vec![], 0, Kind("CalendarList")),
        ("calendar rm", vec!["b"], 0, Kind("CalendarChanged")),
        ("quota rm", vec!["ml"], 0, Kind("RoleRemoved")),
        ("policy plan", vec!["-f=policy.toml"], 0, Kind("PolicyPlan")),
        (
            "policy apply",
            vec!["-f=policy.toml"],
            0,
            Kind("PolicyApplied"),
        ),
        (
            "policy import",
            vec!["--slurm-conf=slurm.conf"],
            0,
            Kind("PolicyImport"),
        ),
        ("policy add", vec!["qos", "extra"], 0, Kind("PolicyEdited")),
        (
            "policy set",
            vec!["user", "u9", "cap.cpu=2"],
            0,
            Kind("PolicyEdited"),
        ),
        (
            "policy unset",
            vec!["user", "u9", "cap"],
            0,
            Kind("PolicyEdited"),
        ),
        (
            "policy remove",
            vec!["qos", "extra"],
            0,
            Kind("PolicyEdited"),
        ),
        ("policy show", vec![], 0, Kind("Policy")),
        ("policy shares", vec!["--all"], 0, Kind("PolicyShares")),
        ("policy budgets", vec!["--all"], 0, Kind("BudgetList")),
        ("policy queue", vec!["--all"], 0, Kind("PolicyQueue")),
        ("policy export", vec![], 0, Kind("PolicyExport")),
        ("policy history", vec![], 0, Kind("PolicyHistory")),
        ("admin raft status", vec![], 0, Kind("MasterList")),
        (
            "admin raft transfer",
            vec!["--to", "m1", "--dry-run"],
            0,
            Kind("LeadershipTransferred"),
        ),
        ("admin member list", vec![], 0, Kind("MasterList")),
        (
            "admin member add",
            vec!["127.0.0.1:9", "--learner"],
            0,
            Kind("MasterAdded"),
        ),
        (
            "admin member promote",
            vec!["2", "--dry-run"],
            0,
            Kind("MasterPromoted"),
        ),
        (
            "admin member rm",
            vec!["m2", "--yes"],
            0,
            Kind("MasterRemoved"),
        ),
        (
            "admin snapshot save",
            vec![&fixture.backup],
            0,
            Kind("SnapshotSaved"),
        ),
        (
            "admin debug bundle",
            vec![&fixture.bundle, "--force"],
            0,
            Kind("DebugBundle"),
        ),
        (
            "admin upgrade wait",
            vec!["--ignore=hoarder"],
            0,
            Kind("UpgradeCheck"),
        ),
        ("admin upgrade check", vec![], 0, Kind("UpgradeCheck")),
        (
            "admin snapshot inspect",
            vec![&fixture.backup],
            0,
            Kind("Snapshot"),
        ),
        (
            "admin snapshot restore",
            vec![&fixture.backup, "--state-dir", &fixture.restored, "--force"],
            0,
            Kind("SnapshotRestored"),
        ),
        ("agent show", vec!["n1"], 0, Kind("Ledger")),
        (
            "agent check",
            vec![
                "--state-dir",
                &fixture.initialized,
                "--run-dir",
                &fixture.initialized,
            ],
            0,
            Kind("AgentCheck"),
        ),
        (
            "master init",
            vec!["--state-dir", &fixture.initialized],
            0,
            Kind("MasterFounded"),
        ),
        (
            "master secure",
            vec!["--state-dir", &fixture.initialized, "--new", "ca-key"],
            0,
            Kind("MasterSecured"),
        ),
        (
            "admin prepare-secure",
            vec!["--dry-run"],
            0,
            Kind("SecurePrepared"),
        ),
        ("token create", vec!["agent"], 0, Kind("TokenCreated")),
        ("token list", vec![], 0, Kind("TokenList")),
        (
            "join",
            vec![&fixture.login_token, "--name=h1", "--state-dir=h1"],
            0,
            Kind("Joined"),
        ),
        (
            "token rm",
            vec![&fixture.login_token],
            0,
            Kind("AccessChanged"),
        ),
        ("access whoami", vec![], 0, Kind("Identity")),
        (
            "access grant",
            vec!["viewer", "--user=u1"],
            0,
            Kind("AccessChanged"),
        ),
        ("access list", vec![], 0, Kind("GrantList")),
        (
            "access revoke",
            vec!["viewer", "--user=u1"],
            0,
            Kind("AccessChanged"),
        ),
        (
            "access rotate-ca",
            vec!["--dry-run"],
            0,
            Kind("AccessChanged"),
        ),
        ("access members", vec![], 0, Kind("MemberList")),
        (
            "access rm",
            vec!["login:h1", "--yes"],
            0,
            Kind("AccessChanged"),
        ),
        (
            "access export",
            vec!["exported"],
            0,
            Kind("CredentialsExported"),
        ),
        ("batch list", vec!["-A"], 0, Kind("JobList")),
        ("batch history", vec!["-A"], 0, Kind("JobList")),
        ("ps", vec!["-A"], 0, Kind("JobList")),
        ("batch show", vec![huge], 0, Kind("Job")),
        ("show", vec![huge], 0, Kind("Job")),
        ("batch submit", quick.to_vec(), 0, Kind("Submitted")),
        (
            "submit",
            [&["--dry-run"], &quick[..]].concat(),
            0,
            Kind("Submitted"),
        ),
        ("batch run", quick.to_vec(), 0, Kind("JobEnd")),
        (
            "run",
            [&["--dry-run"], &quick[..]].concat(),
            0,
            Kind("Submitted"),
        ),
        ("batch wait", vec![done], 3, Kind("JobEndList")),
        ("wait", vec![done], 3, Kind("JobEndList")),
        ("batch logs", vec![done], 0, Lines("log_line")),
        ("logs", vec![done], 0, Lines("log_line")),
        (
            "batch signal",
            vec!["CONT", running],
            0,
            Kind("SignalledJobs"),
        ),
        ("batch saved", vec![running], 0, Kind("ChangedJobs")),
        ("task kill", vec![running], 0, Kind("KilledTasks")),
        ("batch hold", vec![huge], 0, Kind("ChangedJobs")),
        ("batch release", vec![huge], 0, Kind("ChangedJobs")),
        (
            "batch set",
            vec![huge, "--priority=-1"],
            0,
            Kind("ChangedJobs"),
        ),
        ("batch stats", vec![done], 0, Kind("JobStats")),
        (
            "requeue",
            vec![done, "--failed", "--dry-run"],
            0,
            Kind("RequeuedJobs"),
        ),
        ("batch requeue", vec![done], 0, Kind("RequeuedJobs")),
        (
            "batch session start",
            vec!["calm-session", "--", "cat"],
            0,
            Kind("Submitted"),
        ),
        ("batch session list", vec!["-A"], 0, Kind("JobList")),
        (
            "batch session stop",
            vec!["calm-session"],
            0,
            Kind("CancelledJobs"),
        ),
        ("cancel", vec![huge, "--dry-run"], 0, Kind("CancelledJobs")),
        ("batch cancel", vec![huge], 0, Kind("CancelledJobs")),
        (
            "framework rm",
            vec!["batch", "--dry-run"],
            0,
            Kind("FrameworkRemoved"),
        ),
        (
            "bench replay",
            vec!["--nodes", &fixture.nodes, "--pods", &fixture.pods],
            0,
            Kind("BenchReplay"),
        ),
        (
            "bench swf",
            vec![&fixture.trace, "--processors", "4"],
            0,
            Kind("BenchSwf"),
        ),
        (
            "replay",
            vec![&fixture.trace, "--nodes=2", "--vs-nodes=3"],
            0,
            Kind("ReplayComparison"),
        ),
        (
            "replay",
            vec![&fixture.trace, "--nodes=2", "--runs=2"],
            0,
            Kind("ReplayRuns"),
        ),
        (
            "replay",
            vec![&fixture.trace, "--nodes", "2"],
            0,
            Kind("Replay"),
        ),
        ("quota simulate", vec![SCENARIO], 0, Kind("QuotaSteps")),
        ("context set", set[1..].to_vec(), 0, Kind("Context")),
        ("context use", vec!["other"], 0, Kind("Context")),
        ("context list", vec![], 0, Kind("ContextList")),
        ("context show", vec!["other"], 0, Kind("ContextList")),
        ("config show", vec!["--origin"], 0, Kind("ConfigList")),
        ("config validate", vec![], 0, Kind("ConfigValid")),
        ("context rm", vec!["other"], 0, Kind("ContextRemoved")),
        ("help", vec!["codes"], 0, Kind("CodeList")),
        ("version", vec![], 0, Kind("Version")),
    ]
}
