//! Set-uid programs in ordinary users' jobs.

use super::fixture::{Cluster, U1};

#[test]
fn setting_decides() {
    for (setting, user) in [("", "u2"), ("tasks.setuid = 'never'", "u1")] {
        // Each cluster needs the mount namespace of a new thread.
        let scenario = std::thread::spawn(move || runs_as(setting, user));
        scenario.join().expect("the scenario passes");
    }
}

fn runs_as(setting: &str, user: &str) {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    let config = cluster.site.arg("agent.toml");
    std::fs::write(&config, setting).expect("writable");
    cluster.agent_flags = format!("--share 1,2GiB --config {config}");
    cluster.bootstrap(&["n1", "login", "batch"]);
    cluster.admin("install -o u2 -m 4755 /usr/bin/id /run/bin/id-u2");
    assert_eq!(cluster.run(U1, "-- id-u2 -un").trim(), user);
    assert_eq!(
        cluster.sh(U1, "mete slurm srun id-u2 -un").done().trim(),
        user
    );
}
