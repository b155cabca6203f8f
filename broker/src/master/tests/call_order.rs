//! A framework's calls take effect in the order of their numbers, or not at all.

use mete_model::Code;
use mete_state::Caller;
use mete_state::command::FrameworkSettings;

use super::world::*;
use crate::request::{FrameworkAction, Request};

#[test]
fn late_copy_of_refused_call_is_ineffective() {
    for new_leader in [false, true] {
        let mut world = World::new();
        world.set_role("c");
        let mut framework = world.framework("f", &["a"]);
        let mut request = |action: FrameworkAction| {
            let caller = Caller {
                answered: 0,
                ..framework.next_caller()
            };
            move || Request::Framework {
                caller,
                action: action.clone(),
            }
        };
        let claim_in_c = request(FrameworkAction::UpdateDemand {
            version: 1,
            upsert: vec![claim("work", "c", 1000, 1)],
            remove: Vec::new(),
        });
        let settings = FrameworkSettings {
            roles: vec![role("a"), role("c")],
            ..FrameworkSettings::default()
        };
        let join_c = request(FrameworkAction::UpdateFramework { settings });

        world
            .send_call(claim_in_c())
            .expect_err("it is not in that role");
        world.send_call(join_c()).unwrap();
        if new_leader {
            world = world.restart();
        }

        let refusal = world
            .send_call(claim_in_c())
            .expect_err("call 2 is applied");
        assert_eq!(refusal.code(), Code::Invalid, "{refusal}");
        assert!(refusal.to_string().contains("call 2"), "{refusal}");
        world
            .send_call(join_c())
            .expect("a repeat gets its first answer");
    }
}
