//! Tests that every user-facing RPC in the protobuf descriptors has a command that calls it.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use prost_types::{FileDescriptorProto, FileDescriptorSet};

use super::Cli;

/// Packages with user-facing services.
const PACKAGES: [&str; 5] = [
    "mete.admin.v1",
    "mete.explain.v1",
    "mete.events.v1",
    "mete.batch.v1",
    "mete.node.v1",
];

/// A service in those packages that only frameworks call.
const FOR_FRAMEWORKS: &str = "GroupService";

/// Each RPC, and a command line that calls it.
const REACHED: [(&str, &str); 76] = [
    ("AccountingService.GetUsage", "mete usage report --since 7d"),
    ("AccountingService.ListGpus", "mete node gpus"),
    (
        "AccountingService.SetUsageRetention",
        "mete usage retention 90d",
    ),
    ("AdminService.GetStatus", "mete status"),
    ("AdminService.SyncClock", "mete admin clock sync"),
    ("AdminService.GetUtilization", "mete ui"),
    ("AdminService.List", "mete node list"),
    ("AdminService.Get", "mete node show n1"),
    ("AdminService.Watch", "mete task list --watch"),
    ("AdminService.SetRole", "mete quota set ml --weight 2"),
    (
        "AdminService.ChangeRoles",
        "mete quota set ml --limit cpu=8",
    ),
    (
        "AdminService.PlanRoles",
        "mete quota plan --move gpu=8 ml/lab ml/vision",
    ),
    ("AdminService.ApplyPlan", "mete quota apply --plan p-3-17"),
    ("AdminService.GetRoleHistory", "mete quota history ml"),
    ("AdminService.WatchRoles", "mete quota tree --watch"),
    ("AdminService.RemoveRole", "mete quota rm ml"),
    ("AdminService.MoveTask", "mete rebalance --apply"),
    ("AdminService.KillTasks", "mete task kill t --grace 5s"),
    (
        "AdminService.SetFramework",
        "mete framework set batch --suppress",
    ),
    (
        "AdminService.RemoveFramework",
        "mete framework rm batch --yes",
    ),
    ("AdminService.RescindOffers", "mete offer rescind o-1-2"),
    ("AdminService.GetRaft", "mete admin raft status"),
    ("AdminService.AddMaster", "mete admin member add m4:7443"),
    ("AdminService.PromoteMaster", "mete admin member promote m4"),
    ("AdminService.RemoveMaster", "mete admin member rm m2 --yes"),
    (
        "AdminService.TransferLeadership",
        "mete admin raft transfer --to m2",
    ),
    ("AdminService.SaveSnapshot", "mete admin snapshot save -"),
    ("AdminService.RemoveNode", "mete node rm n1 --dry-run"),
    (
        "AdminService.DeactivateNode",
        "mete node deactivate n1 --reason fan",
    ),
    ("AdminService.ReactivateNode", "mete node reactivate n1"),
    ("AdminService.DrainNode", "mete node drain n1 --deadline 5m"),
    ("AdminService.CordonNode", "mete kube start --mode kubelet"),
    ("AdminService.ReclaimRuns", "mete kube start --mode kubelet"),
    ("AdminService.SpareRuns", "mete kube start --mode kubelet"),
    ("AdminService.CancelTicket", "mete ticket cancel t-17"),
    ("PolicyService.GetPolicy", "mete policy export"),
    (
        "PolicyService.SetPolicy",
        "mete policy apply -f policy.toml",
    ),
    (
        "PolicyService.EditPolicy",
        "mete policy set partition gpu state=down",
    ),
    ("PolicyService.GetPolicyHistory", "mete policy history"),
    ("PolicyService.GetShares", "mete policy shares --all"),
    ("PolicyService.GetQueueOrder", "mete policy queue"),
    ("ExplainService.Explain", "mete why job train-41 --nodes"),
    ("ExplainService.Preview", "mete submit --dry-run -- true"),
    ("ExplainService.CheckClaim", "mete submit --gang 2 -- true"),
    (
        "ExplainService.CheckReclaim",
        "mete kube start --mode kubelet",
    ),
    (
        "ExplainService.CheckExtension",
        "mete batch set train-41 --time 2h",
    ),
    ("EventService.Watch", "mete events -f --since 5m"),
    ("BatchService.Submit", "mete submit --array 0-9 -- true"),
    ("BatchService.Partitions", "mete slurm sinfo"),
    ("BatchService.GetQueueStatus", "mete status"),
    ("BatchService.EstimateStarts", "mete ps"),
    ("ExplainService.ForecastStarts", "mete ps"),
    ("AdminService.GetCalendar", "mete calendar list"),
    ("BatchService.List", "mete ps"),
    ("BatchService.Query", "mete replay --history 30d"),
    ("BatchService.QueryAll", "mete slurm squeue"),
    ("BatchService.Get", "mete batch show train-41"),
    (
        "BatchService.Watch",
        "mete batch wait train-41 --timeout 5s",
    ),
    ("BatchService.Cancel", "mete batch cancel train-41/1-3"),
    (
        "BatchService.RecordCheckpoint",
        "mete batch saved train-41/7",
    ),
    ("BatchService.Requeue", "mete batch requeue train-41/7"),
    ("BatchService.Change", "mete batch hold train-41"),
    ("BatchService.Signal", "mete batch signal USR1 train-41"),
    ("BatchService.Answers", "mete batch logs trades-42"),
    ("ExecutorService.Attach", "mete batch executor -- price"),
    ("NodeService.Logs", "mete task logs web-1 -f"),
    (
        "NodeService.SetTimeLimit",
        "mete batch set train-41 --time 2h",
    ),
    ("NodeService.AcknowledgeLog", "mete run -- true"),
    ("NodeService.Ledger", "mete agent show n1"),
    ("NodeService.NoteWarning", "mete batch start"),
    ("NodeService.Ends", "mete framework set batch --revive"),
    ("NodeService.Steps", "mete slurm sstat 41"),
    ("NodeService.Load", "mete ui"),
    ("NodeService.Exec", "mete task exec web-1 -it -- bash"),
    ("NodeService.Attach", "mete task attach web-1"),
    (
        "NodeService.Forward",
        "mete task port-forward web-1 9000:8080",
    ),
];

fn files() -> Vec<FileDescriptorProto> {
    FileDescriptorSet::decode(mete_proto::DESCRIPTORS)
        .expect("descriptors")
        .file
}

/// `Service.Method` of every user-facing RPC.
fn calls() -> BTreeSet<String> {
    let files = files()
        .into_iter()
        .filter(|file| PACKAGES.contains(&file.package()));
    let services = files.flat_map(|file| file.service);
    let mut calls = BTreeSet::new();
    for service in services.filter(|service| service.name() != FOR_FRAMEWORKS) {
        for method in &service.method {
            calls.insert(format!("{}.{}", service.name(), method.name()));
        }
    }
    calls
}

#[test]
fn protocol_list_matches_public_services() {
    let serving = files().into_iter().filter(|file| !file.service.is_empty());
    let packages: BTreeSet<String> = serving.filter_map(|file| file.package).collect();
    // The length of `PROTOCOLS` is part of its released type, so it cannot list the access service.
    let own = ["mete.access.v1", "mete.agent.v1", "mete.internal.v1"];
    let others = packages.iter().filter(|name| !own.contains(&name.as_str()));
    assert!(others.eq(mete_proto::PROTOCOLS), "{packages:?}");
}

#[test]
fn every_rpc_has_a_command() {
    let reached: BTreeMap<&str, &str> = REACHED.into();
    let calls = calls();
    assert!(
        calls.len() >= 21,
        "the descriptors hold {} calls",
        calls.len()
    );
    for call in &calls {
        assert!(
            reached.contains_key(call.as_str()),
            "no command makes the call {call}"
        );
    }
    for (call, line) in reached {
        assert!(calls.contains(call), "the call {call} does not exist");
        let parsed = Cli::read(line.split_whitespace());
        assert!(parsed.is_ok(), "{line}: {}", parsed.expect_err("refused"));
    }
}
