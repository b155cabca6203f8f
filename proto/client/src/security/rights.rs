//! Questions about [`Rights`], and the words for ranks and kinds of members.

use super::wire::{Grant, MemberKind, Profile, Rank, Rights, Token};

/// The kinds of members by name.
pub const KINDS: [(&str, MemberKind); 5] = [
    ("master", MemberKind::Master),
    ("agent", MemberKind::Agent),
    ("framework", MemberKind::Framework),
    ("login", MemberKind::Login),
    ("user", MemberKind::User),
];

/// The ranks by name.
pub const RANKS: [(&str, Rank); 5] = [
    ("viewer", Rank::Viewer),
    ("user", Rank::User),
    ("operator", Rank::Operator),
    ("admin", Rank::Admin),
    ("blocked", Rank::Blocked),
];

/// A kind's name.
#[must_use]
pub fn kind_word(kind: MemberKind) -> &'static str {
    KINDS.iter().find(|it| it.1 == kind).map_or("", |it| it.0)
}

/// The kind with this name.
#[must_use]
pub fn kind_named(word: &str) -> Option<MemberKind> {
    KINDS.iter().find(|it| it.0 == word).map(|it| it.1)
}

/// A rank's name.
#[must_use]
pub fn rank_word(rank: Rank) -> &'static str {
    RANKS.iter().find(|it| it.1 == rank).map_or("", |it| it.0)
}

/// A profile as the flags of `token create`.
#[must_use]
pub fn options(profile: &Profile) -> String {
    let lists = [
        ("role", &profile.roles),
        ("run-as", &profile.run_as),
        ("group", &profile.groups),
    ];
    let lists = lists.iter().filter(|it| !it.1.is_empty());
    let mut words: Vec<String> = lists
        .map(|(flag, all)| format!("--{flag} {}", all.join(",")))
        .collect();
    words.extend(profile.privileged.then(|| "--privileged".to_owned()));
    words.extend(profile.login.then(|| "--login".to_owned()));
    words.join(" ")
}

/// A token as the flags of `token create`.
#[must_use]
pub fn token_options(token: &Token) -> String {
    let mut text = token.profile.as_ref().map(options).unwrap_or_default();
    if token.replace_unreachable {
        text += " --replace-unreachable";
    }
    text.trim_start().to_owned()
}

/// Whether `role` is `subtree` or below it. The empty path is the whole cluster.
#[must_use]
pub fn is_within(role: &str, subtree: &str) -> bool {
    let rest = role.strip_prefix(subtree);
    subtree.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The methods of [`Rights`].
pub trait RightsExt {
    /// Whether the client is a daemon of this kind.
    fn is(&self, kind: MemberKind) -> bool;
    /// Whether it holds `rank` or a higher one for `role`; the empty path asks for the whole cluster.
    fn holds(&self, rank: Rank, role: &str) -> bool;
    /// Whether it holds `rank` or a higher one for any role.
    fn holds_any(&self, rank: Rank) -> bool;
    /// Whether it may still do all that `earlier` allowed.
    fn covers(&self, earlier: &Self) -> bool;
    /// Names a missing rank, and says how to get it.
    fn lacks(&self, rank: Rank, role: &str) -> String;
}

impl RightsExt for Rights {
    fn is(&self, kind: MemberKind) -> bool {
        self.daemon.as_ref().is_some_and(|it| it.kind() == kind)
    }

    fn holds(&self, rank: Rank, role: &str) -> bool {
        self.grants
            .iter()
            .any(|it| it.rank() >= rank && is_within(role, &it.role))
    }

    fn holds_any(&self, rank: Rank) -> bool {
        self.grants.iter().any(|it| it.rank() >= rank)
    }

    fn covers(&self, earlier: &Self) -> bool {
        let is_retained = |grant: &Grant| self.holds(grant.rank(), &grant.role);
        self.identity == earlier.identity
            && self.daemon == earlier.daemon
            && earlier.grants.iter().all(is_retained)
    }

    fn lacks(&self, rank: Rank, role: &str) -> String {
        let (word, user) = (rank_word(rank), &self.user);
        let (scope, flag) = match role {
            "" => (String::new(), String::new()),
            role => (format!(" in role '{role}'"), format!(" --role {role}")),
        };
        let how = if user.is_empty() {
            "use a person's account, or root on a master's machine".to_owned()
        } else if (self.in_task || !self.run.is_empty()) && rank > Rank::User {
            "a task holds at most the rank user".to_owned()
        } else {
            format!(
                "an admin can grant it: mete access grant {word} --user {}{flag}",
                mete_common::shell::quote(&user)
            )
        };
        let location = if rank == Rank::Admin {
            ", which counts on a master's machine or with a user token"
        } else {
            ""
        };
        let held = self.grants.iter().filter(|it| it.rank() >= rank);
        let held: String = held
            .take(5)
            .map(|it| format!(" (it has that in '{}')", it.role))
            .collect();
        format!("it needs the rank {word}{scope}{held}{location}; {how}")
    }
}
