//! A name service that fails or hangs is the cluster's fault, and costs no job.

use super::fixture::{Cluster, U1, U2};

/// Damages the record of `u1` while a job of that user waits, and repairs it once `status` shows
/// this text. Returns what another user could learn about the job.
fn survives(damage: &str, text: &str) -> Option<String> {
    let cluster = Cluster::small()?;
    let job = cluster.submit(U1, "--hold --array 0-3 -- true");
    cluster.admin(&format!("cd /run/userdb; mv u1.user ../u1; {damage}"));
    cluster.admin(&format!("mete batch release {job}"));
    cluster.until_admin(&format!(
        "! mete status --check 2>found && grep '{text}' found"
    ));
    let seen = cluster
        .sh(U2, &format!("mete status; mete why {job}"))
        .done();
    // Opening a FIFO and closing it again lets its readers go on.
    cluster.admin("cd /run/userdb; exec 3<>u1.user; mv ../u1 u1.user");
    cluster.admin(&format!("mete wait {job} --timeout 2m"));
    cluster.until_admin("mete status --check");
    Some(seen)
}

#[test]
fn unknown_user_keeps_jobs() {
    if let Some(seen) = survives("", "jobs of u1 cannot start .* has no user") {
        let is_private = !seen.contains("has no user");
        assert!(seen.contains("jobs of u1") && is_private, "{seen}");
    }
}

#[test]
fn hanging_lookup_makes_node_unhealthy() {
    survives(
        "mkfifo u1.user",
        "1 unhealthy.* hangs while looking up its user",
    );
}

#[test]
fn failed_group_lookup_admits_nobody() {
    let Some(cluster) = Cluster::with(&["login"]) else {
        return;
    };
    cluster.admin("mete access grant blocked --group lab");
    // The membership gives the group's id, and the lookup of that id then fails.
    cluster.admin("cd /run/userdb; rm 42000.group; ln -s 42000.group 42000.group");
    cluster.fails(U1, "mete status", "the name service failed");
    cluster.sh(U2, "mete status").done();
    cluster.admin("cd /run/userdb; ln -sf lab.group 42000.group");
    cluster.fails(U1, "mete status", "blocked");
}

#[test]
fn user_may_have_many_groups() {
    let Some(cluster) = Cluster::with(&["login"]) else {
        return;
    };
    cluster.admin(
        "seq 1100 | awk '{ print \"share-\" $1 \":x:\" 50000 + $1 \":u2\" }' | cat /etc/group - >/run/group
         mount --bind /run/group /etc/group",
    );
    cluster.sh(U2, "mete status").done();
    cluster.admin("mete access grant blocked --group share-1100");
    cluster.fails(U2, "mete status", "blocked");
}
