//! Tests of claim and task rows and of their waiting reasons.

use mete_proto::admin::v1 as admin;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::explain::v1 as explain;
use mete_proto::explain::v1::explain_service_client::ExplainServiceClient;
use mete_proto::types::v1 as types;

use crate::admin::world::{accept, claim, cluster, eventually, fields, offered, reason};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn why_reports_shortage() {
    let (master, _agent, header) = cluster(4000).await;
    claim(&master, &header, "big", 9000).await;

    let why = eventually("INFEASIBLE", || async {
        let why = master
            .why(explain::Subject::Claim, "batch/big", true)
            .await
            .unwrap();
        (why.reasons[0].code == "INFEASIBLE").then_some(why)
    })
    .await;
    let amount = &why.reasons[0].amounts[0];
    assert_eq!(
        (amount.want, amount.have, amount.short_by),
        (9000, 4000, 5000)
    );
    assert!(
        why.reasons[0].detail.contains("9 cpu"),
        "{}",
        why.reasons[0].detail
    );
    assert_eq!(why.nodes_total, 1);
    assert_eq!(why.nodes[0].nodes, ["n07"]);
    assert!(
        why.helps
            .iter()
            .any(|help| help.who == "change" && !help.command.is_empty())
    );

    let job = master
        .why(explain::Subject::Job, "train-41", false)
        .await
        .unwrap();
    assert_eq!(job.reasons[0].code, "INFEASIBLE");
    assert!(job.title.contains("3 of 3 waiting"), "{}", job.title);
    for (subject, name) in [
        (explain::Subject::Framework, "batch"),
        (explain::Subject::Role, "ml"),
        (explain::Subject::Node, "n07"),
    ] {
        let why = master.why(subject, name, false).await.unwrap();
        assert!(
            !why.reasons.is_empty() && !why.reasons[0].detail.is_empty(),
            "{why:?}"
        );
        assert!(!why.title.is_empty(), "{why:?}");
    }
    let status = master
        .why(explain::Subject::Job, "nothing", false)
        .await
        .unwrap_err();
    assert_eq!(reason(&status), "NOT_FOUND");

    let rows = master.all(admin::Kind::Claim).await;
    let Some(Row::Claim(row)) = &rows[0].object else {
        panic!("not a claim: {rows:?}");
    };
    assert_eq!(
        (row.framework.as_str(), row.reason.as_str()),
        ("batch", "INFEASIBLE")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_counts_tasks_not_attempts() {
    let (master, _agent, header) = cluster(8000).await;
    claim(&master, &header, "some", 1000).await;
    let offer = offered(&master).await;
    let accepted = accept(&master, &header, &offer, 1000, &[("a", 1), ("b", 2)]).await;
    let codes = accepted.launches.iter().map(|launch| {
        let verdict = launch.verdict.as_ref().unwrap();
        verdict.code.as_str()
    });
    assert_eq!(codes.collect::<Vec<_>>(), ["OK", "OK"]);
    let why = master.why(explain::Subject::Job, "train-41", false).await;
    let title = why.unwrap().title;
    let expected = "train-41  1 waiting, 1 restarted so far  ";
    assert!(title.starts_with(expected), "{title}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_inspects_and_kills_task() {
    let (master, _agent, header) = cluster(4000).await;
    claim(&master, &header, "fits", 1000).await;
    let offer = offered(&master).await;
    assert_eq!((offer.node.as_str(), offer.claim.as_str()), ("n07", "fits"));

    let before = master.set_role("marker").await;
    let accepted = accept(&master, &header, &offer, 1000, &[("t", 1)]).await;
    assert_eq!(accepted.launches[0].verdict.as_ref().unwrap().code, "OK");

    let filter = admin::Filter {
        name: "t".to_owned(),
        states: vec!["staging".to_owned()],
        node: "n07".to_owned(),
        ..admin::Filter::default()
    };
    let rows = master.list(admin::Kind::Task, filter).await;
    let Some(Row::Task(task)) = &rows[0].object else {
        panic!("not a task: {rows:?}");
    };
    assert_eq!(
        (rows.len(), task.claim.as_str(), task.role.as_str()),
        (1, "fits", "ml")
    );
    assert_eq!(rows[0].revision, accepted.revision);
    let none = admin::Filter {
        states: vec!["running".to_owned()],
        ..admin::Filter::default()
    };
    assert!(master.list(admin::Kind::Task, none).await.is_empty());

    let why = master
        .why(explain::Subject::Task, "batch/t", false)
        .await
        .unwrap();
    assert!(why.title.contains("batch/t#1  staging"), "{}", why.title);

    let kill = admin::KillTasksRequest {
        runs: vec![
            types::RunRef {
                framework_id: header.framework_id.clone(),
                run: task.run.clone(),
            },
            types::RunRef {
                framework_id: header.framework_id.clone(),
                run: Some(types::Run {
                    task: "unknown".to_owned(),
                    attempt: 1,
                }),
            },
        ],
        reason: "maintenance".to_owned(),
        ..admin::KillTasksRequest::default()
    };
    let killed = master.admin().kill_tasks(kill).await.unwrap().into_inner();
    let codes: Vec<&str> = killed
        .runs
        .iter()
        .map(|verdict| verdict.code.as_str())
        .collect();
    assert_eq!(codes, ["OK", "NOT_FOUND"]);

    let events = master.events(before).await;
    let kinds: Vec<&str> = events.iter().map(|event| event.kind.as_str()).collect();
    assert!(kinds.contains(&"task_launched"), "{kinds:?}");
    let kill = events
        .iter()
        .find(|event| event.kind == "task_kill_asked")
        .unwrap();
    assert!(kill.message.contains("maintenance"), "{}", kill.message);
    assert_eq!(kill.object, "batch/t#1");

    let status = master
        .admin()
        .get_status(admin::GetStatusRequest::default())
        .await
        .unwrap();
    let status = status.into_inner();
    assert_eq!((status.nodes["ready"], status.frameworks_connected), (1, 1));
    assert_eq!(status.tasks.values().sum::<u64>(), 1);
    assert_eq!(status.total.unwrap().cpu_milli, 4000);
    let raft = master
        .admin()
        .get_raft(admin::GetRaftRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(raft.masters[0].role, "leader");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preview_forecasts_without_changes() {
    let (master, _agent, header) = cluster(4000).await;
    let claim = |id: &str, role: &str, cpu_milli, count| types::Claim {
        id: id.to_owned(),
        role: role.to_owned(),
        shape: Some(types::Shape {
            cpu_milli,
            ..types::Shape::default()
        }),
        count,
        ..types::Claim::default()
    };
    let preview = |framework: &str, claims: Vec<types::Claim>| {
        let request = explain::PreviewRequest {
            framework: framework.to_owned(),
            claims,
            ..Default::default()
        };
        let channel = master.channel.clone();
        async move {
            let mut client = ExplainServiceClient::new(channel);
            client.preview(request).await.map(|it| it.into_inner())
        }
    };

    let claims = || {
        vec![
            claim("big", "ml", 9000, 1),
            claim("first", "ml", 3000, 2),
            claim("second", "ml", 1000, 1),
        ]
    };
    let response = eventually("the node to count", || async {
        let response = preview("batch", claims()).await.unwrap();
        (response.claims[1].starting == 1).then_some(response)
    })
    .await;

    let forecasts: Vec<_> = response.claims.iter().map(|it| it.outlook()).collect();
    use explain::Outlook::{Never, Starts};
    assert_eq!(forecasts, [Never, Starts, Starts]);
    assert_eq!(response.claims[1].nodes[0].node, "n07");
    assert!(response.claims[2].reason.is_none(), "nothing of it waits");
    let none = master.all(admin::Kind::Claim).await;
    assert!(none.is_empty(), "nothing was declared: {none:?}");

    // More tasks than one round offers.
    let many = preview("batch", vec![claim("many", "ml", 10, 500)]).await;
    let many = many.unwrap().claims.remove(0);
    assert_eq!((many.starting, many.nodes[0].tasks), (400, 400));
    assert_eq!(many.reason.unwrap().code, "NO_CAPACITY");

    for (cpu_milli, forecasts) in [(4000, 0), (4001, 1)] {
        let request = explain::PreviewRequest {
            framework: "batch".to_owned(),
            claims: vec![claim("c", "ml", cpu_milli, 1)],
            only_if_doubtful: true,
            ..Default::default()
        };
        let mut client = ExplainServiceClient::new(master.channel.clone());
        let response = client.preview(request).await.unwrap().into_inner();
        assert_eq!(response.claims.len(), forecasts);
    }

    let by_id = preview(&header.framework_id, claims()).await.unwrap();
    assert_eq!(by_id.claims, response.claims);
    let refused = preview("batch", vec![claim("c", "other", 1, 1)]).await;
    assert_eq!(fields(&refused.unwrap_err()), ["claims[0].role"]);
    let refused = preview("batch", Vec::new()).await;
    assert_eq!(fields(&refused.unwrap_err()), ["claims"]);
    let refused = preview("nobody", claims()).await;
    assert_eq!(reason(&refused.unwrap_err()), "NOT_FOUND");
}
