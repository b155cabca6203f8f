//! Role settings on the command line and in roles files, against a real master.

use crate::support::{Site, holds, until};

/// A cluster with two simulated nodes of 16 CPUs.
fn cluster() -> Site {
    let site = Site::dev(&["--nodes", "0", "--fake", "2", "--role", "team/a"]);
    until("both nodes to count", || {
        let root = cells(&site, "root");
        holds(root[5] == "32", || root.join(" "))
    });
    site
}

fn quota(site: &Site, args: &str) -> crate::support::command::Answer {
    let args: Vec<&str> = ["quota"].into_iter().chain(args.split(' ')).collect();
    site.mete(&args)
}

/// A line of `quota tree`, from the role's name on.
fn cells(site: &Site, role: &str) -> Vec<String> {
    let tree = quota(site, "tree --resource cpus").done();
    let mut lines = tree.lines().map(|line| {
        let cells = line.split_whitespace().skip_while(|cell| *cell != role);
        cells.map(str::to_owned).collect::<Vec<String>>()
    });
    lines.find(|cells| !cells.is_empty()).expect(&tree)
}

fn assert_prints(site: &Site, args: &str, text: &str) {
    let printed = quota(site, args).done();
    assert!(printed.contains(text), "no '{text}' in {printed}");
}

#[test]
fn percentages_are_reported() {
    let site = cluster();
    quota(&site, "set team --guarantee cpu=50%").done();
    quota(&site, "set team/a --guarantee cpu=25%").done();
    assert_prints(&site, "show team/a", "25% (4 cpu)");

    let change = "team --guarantee cpu=8";
    let planned = "guarantee 50% (16 cpu) -> 8 cpu";
    assert_prints(&site, &format!("plan {change}"), planned);
    quota(&site, &format!("set {change}")).done();
    assert_prints(&site, "history team", planned);
    assert_prints(&site, "show team/a", "25% (2 cpu)");

    quota(&site, "set team --limit cpu=101%").refused(2, "USAGE");
    let refused = quota(&site, "set team/b --guarantee cpu=80%");
    refused.refused(2, "INVALID").stderr_has("more than 100%");
}

#[test]
fn export_round_trips() {
    let site = cluster();
    for args in [
        "set / --count mat.lab=20",
        "set team --guarantee cpu=50%,count/mat.lab=3 --limit mem=1234567891,dev/cpus=1,gpu/a100=0.5",
        "set team/a --guarantee cpu=12.5% --reserve cpu=50% --limit disk=3GiB",
        "set team/b.c --guarantee cpu=1.001 --weight 0.125 --tier -2 --grace 1h1m1s --movable",
        "set other --starve-after 20d --limit-delay 0 --reclaim never --max-band system",
        "set / --grace 1m --protect-for 1d1s --usage-half-life 0 --usage-weights gpu=2.5,mem=0.1",
        "set / --topology leaf,spine --keep-per-gpu cpu=1.5,mem=3GiB --idle-gpu-warn 1h1s --idle-gpu-preempt 5m",
        "set team --defaults reclaim=never,max_band=spill --grace 30s",
        "set other --nodes x,y --pool-nodes 2 --pool site=a|b,!old",
    ] {
        quota(&site, args).done();
    }
    let exported = quota(&site, "export").done();
    let file = site.arg("roles.toml");
    std::fs::write(&file, &exported).expect("written");
    quota(&site, &format!("plan -f {file} --check")).done();

    let mut empty = Site::new();
    empty.start_master();
    until("the new cluster to take the file", || {
        let answer = quota(&empty, &format!("apply -f {file}"));
        holds(answer.code == 0, || answer.to_string())
    });
    let rebuilt = quota(&empty, "export").done();
    for table in exported.split("\n\n") {
        let mut tables = rebuilt.split("\n\n");
        assert!(tables.any(|it| it == table), "no {table} in {rebuilt}");
    }
    for line in [
        "grace = \"30s\"",
        "cpu = \"12.5%\"",
        "keep_per_gpu = { cpu = 1.5, mem = \"3GiB\" }",
        "\"dev/cpus\" = 1",
    ] {
        assert!(exported.contains(line), "no {line} in {exported}");
    }

    std::fs::write(&file, "# nothing\n").expect("written");
    let refused = quota(&site, &format!("plan -f {file} --check"));
    refused.refused(2, "USAGE").stderr_has("has no roles");
}

#[test]
fn kind_aliases_resolve_and_typos_warn() {
    let site = cluster();
    let limits = || site.json(&["quota", "show", "x"]).one()["quota"]["limit"].to_string();
    let set = quota(&site, "set x --limit CPUs=4,ram=1GiB,gpus=2");
    assert_eq!((set.code, set.stderr.as_str()), (0, ""));
    let expected = r#"{"cpu":4000,"mem":1073741824,"dev/gpu":2000}"#;
    assert_eq!(limits(), expected);

    quota(&site, "set y --limit memory=100").stderr_has("only 100 bytes");
    quota(&site, "plan y --limit cpuz=1").stderr_has("no node offers");
    quota(&site, "set y --limit count/x=1").stderr_has("does not count");

    // What an earlier release stored for `cpus=4`.
    quota(&site, "set x --limit dev/cpus=4").done();
    for args in ["tree", "show x", "export"] {
        quota(&site, args).stderr_has("mete quota set x --limit dev/cpus=none");
    }
    quota(&site, "set x --limit cpus=none").done();
    assert_eq!(limits(), expected);
}

#[test]
fn limited_work_counts_as_waiting() {
    let site = cluster();
    quota(&site, "set team").done();
    quota(&site, "set team/a --limit cpu=4").done();
    let submit = "submit --role team/a --array 0-9 --cpus 1 -- sleep 100000";
    site.cli(submit).done();
    for role in ["a", "team", "root"] {
        until("4 CPUs to be used and 6 to wait", || {
            let cells = cells(&site, role);
            holds(cells[2] == "4" && cells[6] == "6", || cells.join(" "))
        });
    }
}

#[test]
fn excess_demand_waits_below_limit() {
    let site = cluster();
    quota(&site, "set team --limit cpu=20").done();
    for (role, name, tasks, used, waiting) in [
        ("batch", "batch", 17, "17", "0"),
        ("team/a", "team", 100, "15", "85"),
    ] {
        site.cli(&format!(
            "submit --role {role} --array 1-{tasks} --cpus 1 -- sleep 100000"
        ))
        .done();
        until(
            &format!("{used} CPUs to be used and {waiting} to wait"),
            || {
                let cells = cells(&site, name);
                holds(cells[2] == used && cells[6] == waiting, || cells.join(" "))
            },
        );
    }
}

#[test]
fn sharing_settings_are_reported() {
    let site = cluster();
    assert_prints(
        &site,
        "plan / --reclaim never",
        "reclaim guarantee -> never",
    );
    quota(&site, "set / --reclaim never").done();
    assert_prints(&site, "history /", "defaults.reclaim unset -> never");
    assert_prints(&site, "show team/a", "never (inherited)");
    assert_prints(
        &site,
        "plan team/a --reclaim never",
        "reclaim inherited -> own",
    );

    let set = quota(&site, "set team/a --pool-nodes 1 --nodes later");
    set.done();
    set.stderr_has("lacks 1 node");
    let role = || site.json(&["quota", "show", "team/a"]).one().clone();
    let shown = role();
    assert_eq!(shown["missing_nodes"], 1);
    let node = shown["owned_nodes"][0].as_str().expect("a node");
    assert_eq!(site.json(&["node", "show", node]).one()["owner"], "team/a");
    let refused = quota(&site, "set other --guarantee cpu=17");
    refused
        .refused(2, "INVALID")
        .stderr_has("outside owned nodes");
    quota(&site, "set other --nodes 2").refused(2, "USAGE");
    quota(&site, "set other --protect-for 1h").refused(2, "INVALID");

    site.cli("submit --role team/a --cpus 1 -- sleep 100000")
        .done();
    until("the usage to show", || {
        let usage = role()["recent_usage"].clone();
        holds(usage["cpu"] == 1000, || usage.to_string())
    });
}

#[test]
fn unknown_nodes_warn() {
    let site = cluster();
    quota(&site, "set team/a --pool-nodes 1").done();
    let shown = site.json(&["quota", "show", "team/a"]).one().clone();
    let node = shown["owned_nodes"][0].as_str().expect("a node");
    let file = site.arg("roles.toml");
    let roles = format!("[roles.\"team/a\"]\nnodes = [\"{node}\", \"typo\"]\n");
    std::fs::write(&file, roles).expect("written");
    for verb in ["plan", "apply"] {
        let answer = quota(&site, &format!("{verb} -f {file}"));
        answer.stderr_has("role team/a names node typo").done();
        assert_eq!(answer.stderr.matches("names node").count(), 1, "{answer}");
    }
}
