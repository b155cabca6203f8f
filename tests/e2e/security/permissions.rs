//! Calls every RPC as every kind of identity, and compares the outcomes with `permissions.txt`.

use std::collections::{BTreeMap, BTreeSet};

use mete_client::security::wire::{Bundle, MemberKind};
use mete_client::security::{Credentials, rules};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::Status;
use tonic_types::StatusExt as _;

use super::fixture::{Cluster, U1, U2, call};

/// The column names, and each RPC's cells.
fn table() -> (Vec<&'static str>, BTreeMap<String, Vec<&'static str>>) {
    let (mut columns, mut service, mut rows) = (Vec::new(), "", BTreeMap::new());
    for line in include_str!("permissions.txt").lines() {
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            [] | ["#", ..] => {}
            ["RPC", names @ ..] => columns = names.to_vec(),
            [name] => service = *name,
            [method, cells @ ..] => {
                drop(rows.insert(format!("{service}/{method}"), cells.to_vec()))
            }
        }
    }
    (columns, rows)
}

#[test]
fn table_covers_every_rpc() {
    let mut rpcs = BTreeSet::new();
    for descriptors in [
        mete_proto::DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ] {
        for file in FileDescriptorSet::decode(descriptors)
            .expect("descriptors")
            .file
        {
            for service in &file.service {
                for method in &service.method {
                    let rpc = format!("{}.{}/{}", file.package(), service.name(), method.name());
                    assert!(
                        rules::rule(&format!("/{rpc}")).is_some(),
                        "{rpc} has no rule"
                    );
                    rpcs.insert(rpc);
                }
            }
        }
    }
    let rows: BTreeSet<String> = table().1.into_keys().collect();
    let unmatched: Vec<_> = rpcs.symmetric_difference(&rows).collect();
    assert!(
        unmatched.is_empty(),
        "update permissions.txt: {unmatched:?}"
    );
}

fn identity(cluster: &Cluster, column: &str) -> Option<Credentials> {
    let export = |account: &str, user: &str| {
        cluster.sh(account, "mete access export own").done();
        cluster.credentials(&format!("work/{user}/own"))
    };
    Some(match column {
        "plain" => return None,
        "nocert" => {
            let bundle = Bundle {
                authority: cluster.bundle("m1").authority,
                ..Bundle::default()
            };
            Credentials::in_memory(bundle, Vec::new())
        }
        "expired" => Credentials::in_memory(cluster.expired("n1"), Vec::new()),
        "master" => cluster.credentials("m1"),
        "agent" => cluster.credentials("n1"),
        "login" => cluster.credentials("login"),
        "framework" => cluster.credentials("batch"),
        "task" => cluster.task_credentials().1,
        "user" => export(U1, "u1"),
        "capped" => export(U2, "u2"),
        name => cluster.enrol(name, &format!("user --name {name}")),
    })
}

fn serves(server: MemberKind, rpc: &str) -> bool {
    match rpc.split('.').nth(1) {
        Some("health" | "reflection") => true,
        Some("node") => server == MemberKind::Agent,
        Some("batch") => server == MemberKind::Framework,
        _ => server == MemberKind::Master,
    }
}

/// A handler's refusal of the empty request counts as permitted, and a failure to reach it as `?`.
fn cell(outcome: &Result<(), Status>) -> &'static str {
    let Err(status) = outcome else { return "x" };
    let mentions = |text: &str| status.message().contains(text);
    let has_reason = status.get_details_error_info().is_some();
    if status.code() == tonic::Code::PermissionDenied && mentions("may not call") {
        "."
    } else if mentions("above its limit") || mentions("no master confirmed") {
        "?"
    } else if has_reason || status.code() == tonic::Code::InvalidArgument {
        "x"
    } else {
        "?"
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn access_matches_table() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    cluster.admin(
        "mete access revoke user --everyone --role batch
         mete access grant user --group lab --role batch
         mete access grant operator --user subtree --role batch
         mete access grant admin --user u2
         for rank in viewer operator admin; do mete access grant $rank --user $rank; done",
    );
    let ((columns, rows), servers) = (table(), cluster.servers());
    let mut mismatches = Vec::new();
    for (index, column) in columns.into_iter().enumerate() {
        let credentials = identity(&cluster, column);
        for server in &servers {
            let channel = server.connect(credentials.clone()).await;
            for (rpc, cells) in rows.iter().filter(|(rpc, _)| serves(server.0, rpc)) {
                let (outcome, expected) = (call(&channel, rpc, 0).await, cells[index]);
                if cell(&outcome) != expected {
                    let outcome = outcome.map_err(|it| (it.code(), it.message().to_owned()));
                    mismatches.push(format!(
                        "{column}, {rpc} at {server:?}: not '{expected}' but {outcome:?}"
                    ));
                }
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
