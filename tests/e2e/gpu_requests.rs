//! Requests for GPUs by model and memory, the choice among linked GPUs, and trace replay.

use std::collections::BTreeSet;

use crate::support::{Site, holds, until};

/// Two A100s of different sizes, a T4, and four V100s that are bridged crosswise.
const SETTINGS: &str = r#"
[node]
devices = ["gpu/a100=a40", "gpu/a100=a80", "gpu/t4=t", "gpu/v100=v0", "gpu/v100=v1", "gpu/v100=v2", "gpu/v100=v3"]
[devices]
attributes = [
  "a40=memory_mib:40960", "a80=memory_gib:80", "t=memory_mib:15360",
  "v0=links:X/PIX/NV2/SYS", "v1=links:PIX/X/SYS/NV4", "v2=links:NV2/SYS/X/PIX", "v3=links:SYS/NV4/PIX/X",
]
"#;

fn write(site: &Site, name: &str, text: &str) -> String {
    std::fs::write(site.path(name), text).expect("a file");
    site.arg(name)
}

fn cluster() -> Site {
    let mut site = Site::new();
    let settings = write(&site, "agent.toml", SETTINGS);
    site.start_master();
    site.start_agent("n1", &["--config", &settings]);
    site.start_batch();
    site
}

fn line_in(site: &Site, name: &str) -> String {
    until("the task's devices", || {
        let text = std::fs::read_to_string(site.path(name)).unwrap_or_default();
        text.strip_suffix('\n').map(str::to_owned).ok_or(text)
    })
}

#[test]
fn model_and_memory_select_gpus() {
    let mut site = cluster();
    let devices = |flags: &str| {
        site.cli(&format!("run {flags} -- printenv METE_DEVICES"))
            .done()
    };
    assert_eq!(devices("--gpu-model L4,T4"), "t");
    assert_eq!(devices("--gpus 3 --gpu-model t4,a100"), "a40,a80,t");
    assert_eq!(devices("--gpus 0.5:a100 --gpu-memory 80GB"), "a80");
    assert_eq!(
        devices("--gpus 2 --constraint dev/gpu:memory_gib>=40"),
        "a40,a80"
    );
    let advice = site.cli("submit --dry-run --gpus 1:A100 -- true").stdout;
    assert!(advice.contains("classes such as gpu/a100"), "{advice}");

    let table = "[task]\ngpus = { count = 1, model = ['h100', 'a100'], memory = '48GB' }";
    let file = write(&site, "job.toml", table);
    assert_eq!(devices(&format!("-f {file}")), "a80");
    assert_eq!(
        devices(&format!("-f {file} --gpus 1:t4 --gpu-memory 16GB")),
        "t"
    );
    let script = "#!/bin/sh\n#SBATCH --gres=gpu:1 -C 'p100|t4'\n\"$@\"\n";
    assert_eq!(
        devices(&format!("-f {}", write(&site, "job.sh", script))),
        "t"
    );
    let script = write(
        &site,
        "count.sh",
        "#!/bin/sh\n#SBATCH -G 2\necho $SLURM_GPUS_ON_NODE\n",
    );
    let line = format!("run -f {script} --gpus 3");
    assert_eq!(site.cli(&line).done(), "3");

    let job = site.cli("submit --gpu-model h100,l4 -- true").done();
    until("the constraint as the reason", || {
        let why = site.mete(&["why", "job", &job]).to_string();
        holds(
            why.contains("no node matches the constraint `dev/gpu:model=h100|l4`"),
            || why,
        )
    });

    site.cli("quota set service --weight 1").done();
    let script = format!(
        "echo $METE_DEVICES > {}; exec sleep 1000",
        site.arg("replica")
    );
    let start = "service start --cpus 0.1 --gpu-model t4,a100 --gpu-memory 48GB -- sh -c";
    let start: Vec<&str> = start.split(' ').chain([script.as_str()]).collect();
    site.spawn("service", &start);
    assert_eq!(line_in(&site, "replica"), "a80");
}

#[test]
fn best_connected_gpus_are_chosen() {
    let site = cluster();
    assert_eq!(
        site.cli("run --gpus 2 -- printenv METE_DEVICES").done(),
        "v1,v3"
    );
    // The framework divides one offer between the two ranks.
    let script = format!("echo $METE_DEVICES > {}$METE_RANK", site.arg("rank"));
    site.sh("submit --gang 2 --align numa --cpus 0.1 --gpus 2", &script)
        .done();
    let pairs = BTreeSet::from(["rank0", "rank1"].map(|rank| line_in(&site, rank)));
    assert_eq!(Vec::from_iter(pairs), ["v0,v2", "v1,v3"]);
}

#[test]
fn request_that_would_be_owned_is_named() {
    let site = cluster();
    site.cli("quota set batch --guarantee gpu=1").done();
    site.cli("quota set other --guarantee gpu=6").done();
    let warning = |cpus: &str| {
        site.cli(&format!("submit --dry-run --gpus 1 --cpus {cpus} -- true"))
            .stderr
    };
    assert!(!warning("0.1").contains("borrowed"));
    // The six other GPUs keep three sevenths of the node.
    let all = std::thread::available_parallelism().expect("a count").get();
    let text = warning(&format!("{}.{}", all * 7 / 10, all * 7 % 10));
    assert!(
        text.contains("it will be borrowed") && text.contains("it would be owned"),
        "{text}"
    );
}

#[test]
fn elements_count_against_each_other() {
    let site = cluster();
    site.cli("quota set batch --guarantee gpu=2").done();
    site.cli("quota set other --guarantee gpu=5").done();
    let all = std::thread::available_parallelism().expect("a count").get();
    let cpus = format!("{}.{}", all * 4 / 10, all * 4 % 10);
    // Held jobs start nothing, so each request finds the node empty.
    let run = |cpus: &str| {
        site.cli(&format!(
            "submit --hold --array 1-2 --gpus 1 --cpus {cpus} -- true"
        ))
        .stderr
    };
    let warning = run(&cpus);
    assert!(
        warning.contains("a part of it will be borrowed"),
        "{warning}"
    );
    let (_, advice) = warning.split_once("with at most ").expect("a request");
    let warning = run(advice.split(' ').next().expect("an amount"));
    assert!(!warning.contains("borrowed"), "{warning}");
}

#[test]
fn owned_neighbours_count_against_a_request() {
    let site = cluster();
    site.cli("quota set batch --guarantee gpu=2").done();
    site.cli("quota set other --guarantee gpu=5").done();
    // Either job alone leaves the three sevenths that six GPUs keep. Both leave less than five keep.
    let all = std::thread::available_parallelism().expect("a count").get();
    let cpus = format!("{}.{}", all * 4 / 10, all * 4 % 10);
    let submit = || site.cli(&format!("submit --gpus 1 --cpus {cpus} -- sleep 1000"));
    let first = submit();
    assert!(!first.stderr.contains("borrowed"), "{first}");
    site.wait_for_job(&first.done(), "owned", 1);
    let second = submit();
    assert!(second.stderr.contains("it would be owned"), "{second}");
    let second = second.done();
    site.wait_for_job(&second, "borrowed", 1);
    let why = site.cli(&format!("why {second}")).done();
    assert!(why.contains("its node lets a task own at most"), "{why}");
}

#[test]
fn invalid_gpu_requests_are_refused() {
    let site = cluster();
    let file = |name, text| format!("-f {}", write(&site, name, text));
    for (flags, message) in [
        ("--gpus 2:v100,t4", "--gpu-model v100,t4"),
        ("--gpus a100:4", "such as 4:a100"),
        ("--gpu-model v100,", "separated by commas"),
        ("--gpu-memory 40", "the unit is missing"),
        ("--gpu-memory 0", "at least 1MiB"),
        (
            &file("a.toml", "[task]\ngpus = { count = 1, model = [] }"),
            "line 2: task.gpus.model",
        ),
        (
            &file("b.toml", "[task]\ngpus = { count = 1, mem = '1GB' }"),
            "`memory`",
        ),
        (
            &file("d.sh", "#!/bin/sh\n#SBATCH -G 1 -C [intel|amd]\n"),
            "expression is not supported",
        ),
    ] {
        let answer = site.cli(&format!("submit {flags} -- true"));
        assert_eq!(answer.stderr_has(message).code, 2, "{answer}");
    }
}

#[test]
fn replay_parses_columns_and_models() {
    let site = Site::new();
    let nodes = "\u{feff}Model;SN;GPU;CPU milli;memory_mib\r\nT4;a;1;8000;999\r\nV100;b;1;8000;999\r\nP100;c;2;8000;999\r\n";
    let nodes = write(&site, "nodes.csv", nodes);
    let pods = site.arg("pods.csv");
    let replay = ["bench", "replay", "--nodes", &nodes, "--pods", &pods];
    let header = "num_gpu,name,cpu_milli,memory_mib";
    for (column, cell, placed) in [("", "", 3), (",gpu_spec", ",\"V100|T4\"", 2)] {
        let rows = ["p", "q", "r"].map(|name| format!("1,{name},1000,1{cell}\n"));
        write(
            &site,
            "pods.csv",
            &format!("{header}{column}\n{}", rows.concat()),
        );
        assert_eq!(site.json(&replay).one()["placed"], placed);
    }
    let live = site.mete(&[&replay[..], &["--mode", "live"]].concat());
    live.refused(2, "USAGE")
        .stderr_has("no column 'creation_time'");
    for (rows, message) in [
        ("\r\n1,p,1.000,1", "line 3: cpu_milli '1.000'"),
        (
            "1,p,1e3,1.0\n1,Total,1000,1",
            "line 3: remove this row of totals",
        ),
        ("1,p,1,000,1", "line 2: expected 4 columns, found 5"),
        ("1,p,1,1\n1,p,1,1", "line 3: 'p' is listed twice"),
    ] {
        write(&site, "pods.csv", &format!("{header}\r\n{rows}"));
        site.mete(&replay).refused(2, "USAGE").stderr_has(message);
    }
}
