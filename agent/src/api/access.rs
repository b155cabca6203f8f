//! Authorizes reading, entering and changing a run. An open cluster allows everything.

use mete_client::Caller;
use mete_model::FrameworkId;
use tonic::Status;

use crate::core::RunKey;

pub(super) fn is_admin(caller: &Caller) -> bool {
    caller.acts_for("")
}

/// Whether the caller is this framework or an admin.
pub(super) fn controls(caller: &Caller, framework: FrameworkId) -> bool {
    is_admin(caller)
        || caller
            .rights()
            .is_some_and(|it| it.frameworks.contains(&framework.to_string()))
}

/// Whether the caller is a privileged framework or an admin.
pub(super) fn is_privileged(caller: &Caller) -> bool {
    is_admin(caller)
        || caller
            .rights()
            .is_some_and(|it| it.daemon.as_ref().is_some_and(|it| it.privileged))
}

pub(super) fn require_framework(
    caller: &Caller,
    framework: FrameworkId,
    action: &str,
) -> Result<(), Status> {
    if controls(caller, framework) {
        return Ok(());
    }
    Err(caller.deny(
        action,
        &format!("only framework {framework} or an admin may"),
    ))
}

pub(super) fn require_owner(caller: &Caller, key: &RunKey, owner: &str) -> Result<(), Status> {
    if caller.acts_for(owner) || controls(caller, key.framework) {
        return Ok(());
    }
    Err(not_owner(caller, key))
}

pub(super) fn not_owner(caller: &Caller, key: &RunKey) -> Status {
    let action = format!("access run {}", key.run);
    caller.deny(&action, "only its owner, its framework or an admin may")
}

#[cfg(test)]
mod tests {
    use mete_client::security::wire::{Grant, Rank, Rights};

    use super::*;
    use crate::task_dir::test_key;

    #[test]
    fn owners_can_enter_but_not_modify() {
        let key = test_key();
        let user_identity = |user: &str, rank: Rank| {
            let grants = vec![Grant {
                rank: rank.into(),
                ..Grant::default()
            }];
            Caller::with_rights(Rights {
                user: user.to_owned(),
                grants,
                ..Rights::default()
            })
        };
        let framework = |id: String| {
            Caller::with_rights(Rights {
                frameworks: vec![id],
                ..Rights::default()
            })
        };
        for (caller, enters, changes) in [
            (Caller::default(), true, true),
            (user_identity("ada", Rank::User), true, false),
            (user_identity("bob", Rank::Operator), false, false),
            (user_identity("eve", Rank::Admin), true, true),
            (framework(key.framework.to_string()), true, true),
            (framework("another".to_owned()), false, false),
        ] {
            assert_eq!(
                require_owner(&caller, &key, "ada").is_ok(),
                enters,
                "{caller:?}"
            );
            assert_eq!(
                require_owner(&caller, &key, "").is_ok(),
                changes,
                "{caller:?}"
            );
            assert_eq!(controls(&caller, key.framework), changes, "{caller:?}");
        }
    }
}
