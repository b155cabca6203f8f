//! Tests of enrolment, ranks and launches against the real state machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_client::Caller;
use mete_client::security::fingerprint;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::change_access_request::Change;
use mete_client::security::wire::{
    Grant, JoinRequest, MemberKind, Profile, Rank, Rights, Subject, Token,
};
use mete_model::container::{ContainerGroup, KUBELET_HANDLER};
use mete_model::quota::{Band, RolePatch};
use mete_model::{AgentId, Resources, RolePath, TaskSpec, Timestamp};
use mete_state::{ChangeRoles, Command, Drain, Stamped, State};

use super::{edits, frameworks, objects, records, review};
use crate::format::snapshot::{PartsReader, write_parts};
use crate::request::{self, AcceptLaunch, FrameworkAction};

struct World(State);

impl World {
    fn new() -> Self {
        let mut world = Self(State::new());
        world.apply(Command::RaiseLevel {
            level: mete_state::ACCESS_LEVEL,
        });
        world.apply(Command::WriteAccess(vec![records::put(
            &world.0,
            records::AUTHORITY,
            vec![1],
        )]));
        world
    }

    fn apply(&mut self, command: Command) {
        let stamped = Stamped {
            at: Timestamp(0),
            command,
        };
        self.0
            .apply(self.0.revision() + 1, &stamped)
            .expect("a valid command");
    }

    fn change(&mut self, change: &Change) {
        self.apply(Command::WriteAccess(
            edits::change(&self.0, change, 0).expect("a valid change"),
        ));
    }

    /// A token with one use that expires at 100. Its secret is the kind's name.
    fn token(&mut self, kind: MemberKind) {
        self.change(&Change::CreateToken(Token {
            id: fingerprint(kind.as_str_name().as_bytes()),
            profile: Some(Profile {
                kind: kind.into(),
                ..Profile::default()
            }),
            expires_ms: 100,
            uses: 1,
            ..Token::default()
        }));
    }

    fn join(&mut self, kind: MemberKind, key: u8, at: u64) -> Result<Subject, String> {
        let request = JoinRequest {
            secret: kind.as_str_name().to_owned(),
            name: "h1".to_owned(),
            public_key: vec![key; 65].into(),
            ..JoinRequest::default()
        };
        let (profile, writes) = edits::join(&self.0, &request, at).map_err(|it| it.to_string())?;
        self.apply(Command::WriteAccess(writes));
        Ok(Subject {
            kind: profile.kind,
            name: profile.name,
            key: fingerprint(&request.public_key),
            ..Subject::default()
        })
    }
}

fn grant(to: &str, rank: Rank, role: &str) -> Grant {
    Grant {
        to: to.to_owned(),
        rank: rank.into(),
        role: role.to_owned(),
    }
}

#[test]
fn token_enrols_one_key_once() {
    let (mut world, kind) = (World::new(), MemberKind::Agent);
    world.token(kind);
    assert!(
        world
            .join(kind, 1, 100)
            .is_err_and(|it| it.contains("expired"))
    );
    let agent = world.join(kind, 1, 99).expect("a fresh token");
    assert_eq!(world.join(kind, 1, 99), Ok(agent.clone()));
    assert!(
        world
            .join(kind, 2, 99)
            .is_err_and(|it| it.contains("used up"))
    );

    let mut bytes = Vec::new();
    write_parts(world.0.to_parts(), &mut bytes).expect("memory");
    world.0 = State::from_parts(PartsReader::new(bytes.as_slice()).flatten()).expect("a snapshot");
    assert!(review::rights(&world.0, &agent).is_ok_and(|it| it.is(kind)));
    let other_key = Subject {
        key: fingerprint(&[2; 65]),
        ..agent.clone()
    };
    assert!(review::rights(&world.0, &other_key).is_err());

    let name = agent.name.clone();
    world.change(&Change::RemoveMember(Profile {
        kind: agent.kind,
        name,
        ..Profile::default()
    }));
    assert!(
        world
            .join(kind, 1, 99)
            .is_err_and(|it| it.contains("used up"))
    );
    assert!(review::rights(&world.0, &agent).is_err());
}

#[test]
fn host_vouches_within_its_kind() {
    let mut world = World::new();
    let [master, login, agent] =
        [MemberKind::Master, MemberKind::Login, MemberKind::Agent].map(|kind| {
            world.token(kind);
            world.join(kind, 1, 0).expect("a fresh token")
        });
    world.change(&Change::Grant(grant("group:staff", Rank::Admin, "")));
    world.change(&Change::Grant(grant("user:left", Rank::Blocked, "")));
    let rank = |host: &Subject, user: &str, owns_master| {
        let subject = Subject {
            user: user.to_owned(),
            groups: vec!["staff".to_owned()],
            owns_master,
            ..host.clone()
        };
        review::rights(&world.0, &subject)
            .ok()?
            .grants
            .iter()
            .map(Grant::rank)
            .max()
    };
    assert_eq!(rank(&master, "u1", false), Some(Rank::Admin));
    assert_eq!(rank(&login, "u1", true), Some(Rank::Operator));
    assert_eq!(rank(&login, "root", true), Some(Rank::Viewer));
    assert_eq!(rank(&login, "left", false), None);
    assert_eq!(rank(&agent, "u1", false), None);
}

/// A direct grant of one task that declares itself as privileged.
fn grant_of(mut spec: TaskSpec) -> FrameworkAction {
    spec.trust = Some(mete_model::task::Trust::Privileged);
    FrameworkAction::Grant(request::Grant {
        role: RolePath::new("r").expect("a role"),
        launches: vec![AcceptLaunch {
            run: "t#1".parse().expect("a run"),
            claim: None,
            agent: None,
            resources: Resources::default(),
            spec: Arc::new(spec),
            environment: BTreeMap::new(),
            labels: BTreeMap::new(),
            replaces: None,
        }],
        each_alone: false,
        topology_epochs: BTreeMap::new(),
    })
}

#[test]
fn framework_limits_launch_user_and_trust() {
    let launch = |run_as: &[&str], user: &str| {
        let run_as: Vec<String> = run_as.iter().map(|it| (*it).to_owned()).collect();
        let daemon = (!run_as.is_empty()).then(|| Profile {
            run_as,
            ..Profile::default()
        });
        let rights = Rights {
            user: "person".to_owned(),
            daemon,
            ..Rights::default()
        };
        let mut action = grant_of(TaskSpec {
            user: user.to_owned(),
            ..TaskSpec::default()
        });
        frameworks::check_action(&Caller::default(), &rights, &mut action).ok()?;
        let FrameworkAction::Grant(grant) = action else {
            return None;
        };
        let spec = &grant.launches[0].spec;
        Some(format!("{} {:?}", spec.user, spec.trust))
    };
    assert_eq!(launch(&["*"], "u1").as_deref(), Some("u1 None"));
    assert_eq!(launch(&["www"], "").as_deref(), Some("www Some(NamedUser)"));
    assert_eq!(launch(&[], "").as_deref(), Some("person None"));
    for (run_as, user) in [
        (&["*"][..], "root"),
        (&["*"], "00"),
        (&["*"], ""),
        (&["a", "b"], ""),
        (&["a"], "b"),
        (&[], "u1"),
    ] {
        assert_eq!(launch(run_as, user), None, "{run_as:?} {user}");
    }
}

#[test]
fn pods_and_cordons_need_privilege() {
    for privileged in [false, true] {
        let rights = Rights {
            daemon: Some(Profile {
                privileged,
                run_as: vec!["www".to_owned()],
                ..Profile::default()
            }),
            ..Rights::default()
        };
        let caller = Caller::with_rights(rights.clone());
        let may_end = |actor: &str| {
            let (agent, actor) = (AgentId(uuid::Uuid::nil()), actor.to_owned());
            let command = Command::EndDrain { agent, actor };
            objects::check_command(&State::new(), &caller, &command).is_ok()
        };
        assert_eq!([Drain::CORDON, "ops"].map(may_end), [privileged, false]);
        let pod = ContainerGroup {
            handler: KUBELET_HANDLER.to_owned(),
            ..ContainerGroup::default()
        };
        let mut action = grant_of(TaskSpec {
            containers: Some(pod.into()),
            ..TaskSpec::default()
        });
        let checked = frameworks::check_action(&caller, &rights, &mut action);
        assert_eq!(checked.is_ok(), privileged);
    }
}

#[test]
fn subtree_operator_only_divides_quota() {
    let grants = vec![grant("user:u1", Rank::Operator, "ml")];
    let caller = Caller::with_rights(Rights {
        grants,
        ..Rights::default()
    });
    let may = |path: &str, max_band| {
        let patch = RolePatch {
            weight_milli: Some(1),
            max_band,
            ..RolePatch::default()
        };
        let roles = [(RolePath::new(path).expect("a role"), Some(patch))].into();
        let command = Command::ChangeRoles(ChangeRoles {
            roles,
            ..ChangeRoles::default()
        });
        objects::check_command(&State::new(), &caller, &command).is_ok()
    };
    assert_eq!(
        ["ml/a", "ml/a/b", "ml", "mlx/a"].map(|it| may(it, None)),
        [true, true, false, false]
    );
    assert!(!may("ml/a", Some(Band::default())));
}

#[test]
fn own_framework_needs_access_to_partition() {
    use mete_model::policy::{Key, Policy, Scope, ScopeKind, Value};

    let mut world = World::new();
    world.apply(Command::RaiseLevel {
        level: mete_state::POLICY_LEVEL,
    });
    let mut policy = Policy::default();
    let (groups, name) = (
        Value::Names(["g".to_owned()].into()),
        Value::Name("p".to_owned()),
    );
    policy
        .table(Scope::new(ScopeKind::Partition, "p"))
        .set(Key::AllowGroups, groups);
    policy
        .table(Scope::CLUSTER)
        .set(Key::DefaultPartition, name);
    world.apply(Command::SetPolicy {
        policy: Arc::new(policy),
        expected_revision: None,
        is_whole: false,
        actor: String::new(),
    });
    let refusal = |group: &str, partition: &str| {
        let rights = mete_client::security::wire::Rights {
            user: "u1".to_owned(),
            groups: vec![group.to_owned()],
            ..Default::default()
        };
        let mut job = mete_model::JobTerms::default();
        partition.clone_into(&mut job.partition);
        let claim = mete_model::Claim {
            id: mete_model::ClaimId::new("c").expect("an id"),
            role: RolePath::new("a").expect("a role"),
            shape: mete_model::Shape::default(),
            count: 1,
            priority: 0,
            labels: BTreeMap::new(),
            expected_runtime: None,
            terms: mete_model::Terms::default().with_job(Some(job)),
        };
        let action = FrameworkAction::UpdateDemand {
            version: 1,
            upsert: vec![claim],
            remove: Vec::new(),
        };
        let framework = mete_model::FrameworkId(uuid::Uuid::nil());
        let checked = super::policy::check_action(&world.0, &rights, framework, &action);
        checked.err().map(|it| it.code())
    };
    assert_eq!([refusal("g", ""), refusal("g", "p")], [None, None]);
    assert_eq!(
        [refusal("h", ""), refusal("g", "other")],
        [Some(mete_model::Code::Policy); 2]
    );
}
