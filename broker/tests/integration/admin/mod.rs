//! Tests of the admin API over real gRPC.
#![expect(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

mod offers;
mod plans;
mod reasons;
mod watches;
mod world;

use mete_proto::admin::v1 as admin;
use mete_proto::events::v1 as events;
use mete_proto::explain::v1 as explain;
use mete_proto::types::v1 as types;
use tonic::Request;

use world::{Master, fields, reason, role_of};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_cover_list_and_bind_tokens() {
    let master = Master::start().await;
    for number in 0..25 {
        master.set_role(&format!("team-{number:02}")).await;
    }
    let mut found = Vec::new();
    let mut request = admin::ListRequest {
        kind: admin::Kind::Role.into(),
        filter: Some(admin::Filter {
            name: "team-".to_owned(),
            ..admin::Filter::default()
        }),
        page_size: 10,
        ..admin::ListRequest::default()
    };
    let mut pages = 0;
    loop {
        let page = master
            .admin()
            .list(request.clone())
            .await
            .unwrap()
            .into_inner();
        assert!(page.objects.len() <= 10);
        found.extend(page.objects.iter().map(role_of));
        pages += 1;
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
        let elsewhere = admin::ListRequest {
            kind: admin::Kind::Node.into(),
            ..request.clone()
        };
        let status = master.admin().list(elsewhere).await.unwrap_err();
        assert_eq!(fields(&status), ["page_token"]);
    }
    assert_eq!(pages, 3);
    let expected: Vec<String> = (0..25).map(|number| format!("team-{number:02}")).collect();
    assert_eq!(found, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_includes_acknowledged_writes() {
    let master = std::sync::Arc::new(Master::start().await);
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..4 {
        let master = std::sync::Arc::clone(&master);
        writers.spawn(async move {
            for number in 0..25 {
                let path = format!("team-{writer}-{number}");
                let revision = master.set_role(&path).await;
                let filter = admin::Filter {
                    name: path.clone(),
                    ..admin::Filter::default()
                };
                let request = admin::ListRequest {
                    kind: admin::Kind::Role.into(),
                    filter: Some(filter),
                    ..admin::ListRequest::default()
                };
                let page = master.admin().list(request).await.unwrap().into_inner();
                let found: Vec<String> = page.objects.iter().map(role_of).collect();
                assert!(found.contains(&path), "{path} is not among {found:?}");
                assert!(page.revision >= revision);
                assert!(page.objects.iter().all(|it| it.revision <= page.revision));
            }
        });
    }
    while let Some(written) = writers.join_next().await {
        written.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_name_every_field() {
    let master = Master::start().await;
    let request = admin::ListRequest {
        kind: 99,
        page_token: "zz".to_owned(),
        page_size: 10_001,
        ..admin::ListRequest::default()
    };
    let status = master.admin().list(request).await.unwrap_err();
    assert_eq!(reason(&status), "INVALID");
    assert_eq!(fields(&status), ["kind", "page_token", "page_size"]);

    let request = admin::WatchRequest {
        kinds: vec![1, 6, 0],
        ..admin::WatchRequest::default()
    };
    let status = master.admin().watch(request).await.unwrap_err();
    assert_eq!(fields(&status), ["kinds[1]", "kinds[2]"]);

    let request = admin::KillTasksRequest {
        runs: vec![types::RunRef {
            framework_id: "x".to_owned(),
            run: Some(types::Run {
                task: String::new(),
                attempt: 0,
            }),
        }],
        grace_ms: Some(u64::MAX),
        ..admin::KillTasksRequest::default()
    };
    let status = master.admin().kill_tasks(request).await.unwrap_err();
    let expected = [
        "runs[0].framework_id",
        "runs[0].run.task",
        "runs[0].run.attempt",
        "grace_ms",
    ];
    assert_eq!(fields(&status), expected);

    let status = master
        .why(explain::Subject::Unspecified, "", false)
        .await
        .unwrap_err();
    assert_eq!(fields(&status), ["subject", "name"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_resolves_or_lists_candidates() {
    let master = Master::start().await;
    master.set_role("alpha").await;
    master.set_role("beta-1").await;
    master.set_role("beta-2").await;
    let get = |name: &str| {
        let request = admin::GetRequest {
            kind: admin::Kind::Role.into(),
            name: name.to_owned(),
            strict: false,
        };
        let mut client = master.admin();
        async move { client.get(request).await }
    };
    let found = get("al").await.unwrap().into_inner().object.unwrap();
    assert_eq!(role_of(&found), "alpha");
    let status = get("beta").await.unwrap_err();
    assert_eq!(reason(&status), "AMBIGUOUS");
    assert!(
        status.message().contains("beta-1, beta-2"),
        "{}",
        status.message()
    );
    let status = get("gamma").await.unwrap_err();
    assert_eq!(
        (reason(&status).as_str(), status.code()),
        ("NOT_FOUND", tonic::Code::NotFound)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_report_change_and_actor() {
    let master = Master::start().await;
    let first = master.set_role("one").await;
    let mut request = Request::new(admin::SetRoleRequest {
        path: "two".to_owned(),
        weight_milli: Some(2500),
        dry_run: false,
    });
    request
        .metadata_mut()
        .insert("mete-actor", "ada".parse().unwrap());
    master.admin().set_role(request).await.unwrap();
    let dry_run = admin::SetRoleRequest {
        path: "three".to_owned(),
        dry_run: true,
        ..admin::SetRoleRequest::default()
    };
    master.admin().set_role(dry_run).await.unwrap();

    let events = master.events(first).await;
    let events: Vec<&events::Event> = events
        .iter()
        .filter(|event| event.kind == "role_set")
        .collect();
    assert_eq!(
        events.len(),
        1,
        "not before the revision, not of a dry run: {events:?}"
    );
    assert_eq!(
        (events[0].object.as_str(), events[0].actor.as_str()),
        ("two", "ada")
    );
    assert_eq!(events[0].facts["weight_milli"], "2500");
    assert!(
        events[0].message.contains("weight 2.5"),
        "{}",
        events[0].message
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newest_counts_only_matching_events() {
    let (master, _agent, header) = world::cluster(4000).await;
    world::eventually("the master to record itself", || async {
        let events = master.events(0).await;
        events.into_iter().find(|it| it.object == "master 1")
    })
    .await;
    world::claim(&master, &header, "c", 1000).await;
    let offer = world::offered(&master).await;
    master.set_role("one").await;
    world::accept(&master, &header, &offer, 1000, &[("t", 1)]).await;
    let revision = master.set_role("two").await;
    // Waits until the feed has this revision.
    master.events(revision).await;

    let request = events::WatchRequest {
        since_ms_ago: Some(600_000),
        newest: 2,
        ..events::WatchRequest::default()
    };
    for (without_tasks, expected) in [(false, ["batch/t#1", "two"]), (true, ["one", "two"])] {
        let request = events::WatchRequest {
            without_tasks,
            ..request
        };
        let found = master.watch_events(request).await.unwrap();
        let objects: Vec<_> = found.into_iter().map(|it| it.object).collect();
        assert_eq!(objects, expected);
    }
    for invalid in [
        events::WatchRequest {
            follow: true,
            ..request
        },
        events::WatchRequest {
            since_ms_ago: None,
            from_revision: Some(0),
            ..request
        },
    ] {
        let status = master.watch_events(invalid).await.unwrap_err();
        assert_eq!(fields(&status), ["newest"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn utilization_is_sampled_from_start() {
    let master = Master::start().await;
    let sample = world::eventually("a sample", || async {
        let answer = master
            .admin()
            .get_utilization(admin::GetUtilizationRequest {})
            .await;
        answer.unwrap().into_inner().samples.pop()
    })
    .await;
    assert!(sample.at_ms > 0);
    let kinds: Vec<_> = sample.kinds.into_iter().map(|it| it.kind).collect();
    assert_eq!(kinds, ["cpu", "mem"]);
}
