//! What the command line reports around a preemption, and whether its suggestions are accepted.

use crate::support::{Site, holds, until};

/// Two simulated nodes of 4 CPUs; roles a and b own one each.
fn cluster() -> Site {
    let flags = "--nodes 0 --fake 2 --fake-size cpu=4,gpu/a100=2 --role a --role b";
    let site = Site::dev(&flags.split(' ').collect::<Vec<_>>());
    mete(&site, "quota set a --guarantee cpu=4");
    mete(&site, "quota set b --guarantee cpu=4 --grace 1h");
    site
}

/// Runs a command that must succeed; returns stdout and stderr.
fn mete(site: &Site, line: &str) -> String {
    let words = shlex::split(line).expect("balanced quotes");
    let answer = site.mete(&words.iter().map(String::as_str).collect::<Vec<_>>());
    format!("{}\n{}", answer.done(), answer.stderr)
}

fn shows(site: &Site, line: &str, text: &str) -> String {
    until(text, || {
        let output = mete(site, line);
        holds(output.contains(text), || output.clone()).map(|()| output)
    })
}

/// Runs every command that `why` suggests for the job, and returns them.
fn follow_advice(site: &Site, job: &str) -> String {
    let answer = site.json(&["why", "job", job]);
    let helps = answer.one()["helps"].as_array().expect("a list").iter();
    let commands: Vec<&str> = helps.filter_map(|help| help["command"].as_str()).collect();
    for command in &commands {
        mete(site, command.trim_start_matches("mete "));
    }
    commands.join("\n")
}

#[test]
fn reported_from_forecast_to_end() {
    let site = cluster();
    mete(&site, "policy set cluster suspend=false");
    let loan = "submit --role a --name loan --gang 2 --cpus 4 --band spill -- sleep 9999";
    let warning = "it will be borrowed, and can be preempted whole";
    assert!(mete(&site, &format!("--dry-run {loan}")).contains(warning));
    let firm = "--dry-run submit --role b --gang 4 --cpus 2 --no-reclaim -- true";
    assert!(mete(&site, firm).contains("cannot start until the guarantee is raised"));
    mete(
        &site,
        "submit --role a --name loan --array 0-7 --cpus 1 --band spill -- sleep 9999",
    );
    let shown = shows(&site, "batch show loan-1", "8 running");
    assert!(shown.contains("spill"), "{shown}");

    let back = "submit --role b --name back --cpus 1 -- sleep 9999";
    shows(
        &site,
        &format!("--dry-run {back}"),
        "would wait for preemption",
    );
    mete(&site, back);
    shows(
        &site,
        "why job loan-1",
        "RECLAIMING  1 task will be preempted in",
    );
    follow_advice(&site, "loan-1");
    follow_advice(&site, "back-2");

    mete(&site, "quota set b --grace 1s");
    mete(&site, "submit --role b --name soon --cpus 1 -- sleep 9999");
    let ticket = "ticket t-2: guarantee (R1) for role b, claim soon-3";
    shows(
        &site,
        "batch show loan-1",
        &format!("preempted by {ticket}"),
    );
    shows(&site, "task list --state killed -o wide", ticket);
    shows(&site, "why job loan-1", ticket);
    let shown = shows(&site, "ticket show t-2", "consumed");
    assert!(
        shown.contains("freed 1 cpu") && !shown.contains(" 0 "),
        "{shown}"
    );
}

#[test]
fn suggestions_for_waiting_jobs_are_accepted() {
    let site = cluster();
    mete(&site, "quota set a --limit cpu=6");
    let output = mete(
        &site,
        "submit --role a --name big --gang 7 --cpus 1 -- sleep 9999",
    );
    assert!(output.contains("role 'a' is limited to 6 cpu"), "{output}");
    shows(&site, "why job big-1", "QUOTA_LIMIT");
    assert!(follow_advice(&site, "big-1").contains("--limit cpu=7"));
    mete(&site, "batch cancel big-1");

    for (flags, code) in [
        ("--hold", "HELD"),
        ("--begin now+1h", "BEGIN_TIME"),
        ("--after first", "DEPENDENCY"),
    ] {
        let name = if code == "HELD" { "first" } else { code };
        let submit = format!("submit --role a --name {name} --cpus 1 {flags} -- sleep 9999");
        let output = mete(&site, &format!("--dry-run {submit}"));
        assert!(
            output.starts_with("would wait") && output.contains(code),
            "{output}"
        );
        mete(&site, &submit);
        shows(&site, &format!("why job {name}"), code);
        follow_advice(&site, name);
        shows(&site, &format!("batch show {name}"), "RUNNING");
    }

    // All CPUs are guaranteed, so a can gain only what b gives up.
    mete(&site, "submit --role b --name own --cpus 4 -- sleep 9999");
    shows(&site, "batch show own", "RUNNING");
    mete(
        &site,
        "submit --role a --name more --array 0-1 --cpus 1 -- sleep 9999",
    );
    shows(&site, "why job more", "mete quota plan --move cpu=1 b a");
    follow_advice(&site, "more");
}

#[test]
fn band_above_maximum_is_refused() {
    let mut site = cluster();
    for command in [&["submit"][..], &["service", "start"]] {
        let flags = ["--role", "a", "--band", "production", "--", "sleep", "9999"];
        let answer = site.mete(&[command, &flags].concat());
        answer
            .refused(2, "INVALID")
            .stderr_has("mete quota set a --max-band production");
    }
    mete(&site, "quota set a --max-band production");
    mete(
        &site,
        "submit --role a --name urgent --band production --hold -- sleep 9999",
    );
    let service = "service start --name web --role a --band production -- sleep 9999";
    site.spawn("service", &service.split(' ').collect::<Vec<_>>());
    let tasks = "task list --framework web --state running";
    shows(&site, tasks, "#1");

    // Both frameworks go on in a lower band.
    mete(&site, "quota set a --max-band batch");
    let task = site.json(&tasks.split(' ').collect::<Vec<_>>());
    let task = task.texts("name")[0];
    mete(&site, &format!("task kill {task} --yes"));
    until("the service to restart its task", || {
        let running = mete(&site, tasks);
        holds(running.contains('#') && !running.contains(task), || running)
    });
    mete(&site, "batch release urgent-1");
    shows(&site, "batch show urgent-1", "RUNNING");
}

#[test]
fn suspended_borrowers_without_memory_stay_borrowed() {
    let site = cluster();
    mete(&site, "quota set a --guarantee cpu=0");
    mete(&site, "quota set b --guarantee cpu=8 --grace 1s");
    for name in ["one", "two"] {
        mete(
            &site,
            &format!("submit --role a --name {name} --cpus 4 -- sleep 9999"),
        );
    }
    site.wait_for_job("two-2", "running", 1);
    mete(
        &site,
        "submit --role b --name own --array 0-1 --cpus 4 -- sleep 9999",
    );
    site.wait_for_job("own-3", "owned", 2);
    assert_eq!(site.job("one-1")["suspended"], 1);
    assert_eq!(site.job("one-1")["borrowed"], 1);
    mete(&site, "cancel two-2");
    site.wait_for_job("two-2", "state", "CANCELLED");
    mete(&site, "cancel own-3 --yes");
    site.wait_for_job("one-1", "suspended", 0);
}

#[test]
fn tree_names_a_shortage() {
    let site = cluster();
    let node = site.json(&["node", "list"]).texts("name")[0].to_owned();
    mete(&site, &format!("node deactivate {node}"));
    let text = format!("node {node} (deactivated) is out of service, which leaves");
    shows(&site, "quota tree", &text);
}
