//! Tests of planning and applying quota changes.

use mete_proto::admin::v1 as admin;
use mete_proto::types::v1 as types;
use tonic::Status;

use super::world::{Master, reason};

fn weight_change(path: &str, weight: u32) -> types::RoleChange {
    types::RoleChange {
        path: path.to_owned(),
        quota: Some(types::RoleQuota {
            weight_milli: Some(weight),
            ..types::RoleQuota::default()
        }),
        remove: false,
    }
}

async fn plan(
    master: &Master,
    request: admin::PlanRolesRequest,
) -> Result<admin::RolePlan, Status> {
    let answer = master.admin().plan_roles(request).await?;
    Ok(answer.into_inner().plan.unwrap())
}

async fn apply(master: &Master, plan: &str) -> Result<admin::ApplyPlanResponse, Status> {
    let request = admin::ApplyPlanRequest {
        plan: plan.to_owned(),
        dry_run: false,
    };
    Ok(master.admin().apply_plan(request).await?.into_inner())
}

async fn weight(master: &Master, path: &str) -> u32 {
    let roles = master.all(admin::Kind::Role).await;
    let roles = roles.into_iter().filter_map(|object| match object.object {
        Some(admin::object::Object::Role(role)) => Some(role),
        _ => None,
    });
    let mut roles = roles.filter(|role| role.path == path);
    roles.next().map_or(0, |role| role.weight_milli)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_applies_atomically_unless_outdated() {
    let master = Master::start().await;
    master.set_role("a").await;
    let request = admin::PlanRolesRequest {
        roles: vec![weight_change("a", 2000), weight_change("new", 500)],
        ..admin::PlanRolesRequest::default()
    };
    let first = plan(&master, request.clone()).await.unwrap();
    let second = plan(&master, request).await.unwrap();
    assert_ne!(first.id, second.id);
    let edits: Vec<(&str, bool)> = first
        .edits
        .iter()
        .map(|edit| (edit.path.as_str(), edit.before.is_some()))
        .collect();
    assert_eq!(edits, [("a", true), ("new", false)]);
    assert_eq!(weight(&master, "a").await, 1000, "nothing has changed yet");

    let applied = apply(&master, &first.id).await.unwrap();
    assert!(applied.revision > first.revision);
    assert_eq!(applied.edits, first.edits);
    assert_eq!(
        (weight(&master, "a").await, weight(&master, "new").await),
        (2000, 500)
    );

    // The role tree has changed since the second plan was made.
    let stale = apply(&master, &second.id).await.unwrap_err();
    assert_eq!(reason(&stale), "CONFLICT");
    let replan = admin::PlanRolesRequest {
        again: second.id,
        ..admin::PlanRolesRequest::default()
    };
    let replan = plan(&master, replan).await.unwrap();
    assert!(replan.edits.is_empty(), "it is so already: {replan:?}");
    let unknown = apply(&master, "p-1-99").await.unwrap_err();
    assert_eq!(reason(&unknown), "NOT_FOUND");
}
