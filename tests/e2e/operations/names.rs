//! A destructive call reaches only the object that was named.

use mete_proto::admin::v1::RemoveFrameworkRequest;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::dial::{Dial, TcpDial};

use super::{finish_job, show, start_job};
use crate::support::framework::{Raw, runtime};
use crate::support::{Site, command, holds, until};

#[test]
fn repeated_removal_spares_longer_names() {
    let site = Site::with_master();
    let runtime = runtime();
    let _sessions = ["spark", "sparkling", "etl-prod"]
        .map(|name| runtime.block_on(Raw::open(&site, name, "batch")));
    let remove = |name: &str| {
        let request = RemoveFrameworkRequest {
            framework: name.to_owned(),
            dry_run: false,
        };
        let removed = runtime.block_on(async {
            let channel = TcpDial::default().dial(site.address()).await;
            let mut admin = AdminServiceClient::new(channel.expect("the master listens"));
            admin.remove_framework(request).await
        });
        removed.map(drop).map_err(|status| status.code())
    };

    assert_eq!(remove("spark"), Ok(()));
    assert_eq!(remove("spark"), Err(tonic::Code::NotFound));
    assert_eq!(remove("etl"), Err(tonic::Code::InvalidArgument));
    let rm = |name| site.mete(&["framework", "rm", name, "--yes"]);
    rm("spark").refused(3, "NOT_FOUND");
    rm("etl").refused(2, "AMBIGUOUS").stderr_has("etl-prod");

    // Reading accepts any unique prefix.
    for prefix in ["sparkl", "etl"] {
        let shown = site.json(&["framework", "show", prefix]);
        assert_eq!(shown.one()["state"], "connected");
    }
    rm("etl-p").refused(2, "AMBIGUOUS");
    rm("etl-prod").done();
}

#[test]
fn whole_word_prefix_is_ambiguous() {
    let site = Site::cluster();
    let job = start_job(&site, &["--name", "train-prod"]);
    for command in [
        &["node", "rm", "n1", "--yes"][..],
        &["node", "drain", "n1", "--deadline", "1s"],
        &["node", "deactivate", "n1", "--reason", "test"],
        &["task", "kill", "train"],
        &["task", "kill", "batch/"],
        &["batch", "exec", "train", "--", "true"],
    ] {
        site.mete(command).refused(2, "AMBIGUOUS");
    }
    finish_job(&site, &job, 1);
}

#[test]
fn old_node_id_spares_successor() {
    let mut site = Site::with_master();
    site.start_agent("n1", &[]);
    let name = site.node("n1");
    let node = || site.json(&["node", "show", &name]).one().clone();
    let old = node()["agent_id"].as_str().expect("an id").to_owned();
    site.mete(&["node", "rm", &old, "--yes"]).done();
    let successor = until("the agent to register as a new node", || {
        let node = node();
        holds(node["state"] == "deactivated", || node.to_string()).map(|()| node)
    });

    site.mete(&["node", "rm", &old, "--yes"]).done();

    let id = successor["agent_id"].as_str().expect("an id");
    site.mete(&["node", "reactivate", id]).done();
    assert_eq!(site.json(&["node", "show", id]).one()["state"], "ready");
}

#[test]
fn cancel_stays_in_own_framework() {
    let mut site = Site::with_master();
    site.start_batch();
    let job = site.mete(&["submit", "--hold", "--", "true"]).done();
    let second = ["batch", "start", "--name=other", "--listen=127.0.0.1:0"];
    site.spawn("other", &second);
    until("the second framework to connect", || {
        let list = site.json(&["framework", "list"]);
        list.find("name", "other").map(drop)
    });
    let inside = [("METE_JOB", "train-7"), ("METE_FRAMEWORK", "other")];
    let cancel = command::run(&site, &["batch", "cancel", "1"], &inside);
    assert_ne!(cancel.code, 0, "{cancel}");
    assert_eq!(show(&site, &job)["state"], "PENDING");
}

#[test]
fn cancel_accepts_printed_id() {
    let mut site = Site::with_master();
    site.start_batch();
    let submit = |flags: &[&str]| {
        let args = [&["submit", "--hold"], flags, &["--", "true"]].concat();
        site.mete(&args).done()
    };
    let sweep = submit(&["--name", "sweep", "--array", "0-199"]);
    assert_eq!(sweep, "sweep-1");
    for name in ["1_2", "01_align"] {
        let job = submit(&["--name", name]);
        site.mete(&["batch", "cancel", &job]).done();
        assert_eq!(show(&site, &job)["state"], "CANCELLED");
    }
    assert_eq!(show(&site, &sweep)["pending"], 200);

    site.mete(&["batch", "cancel", "1_7"]).done();
    assert_eq!(show(&site, &sweep)["pending"], 199);
    for element in ["1_7", "sweep-1_7"] {
        let shown = show(&site, element);
        assert_eq!(shown["elements_list"][0]["state"], "CANCELLED");
    }
}
