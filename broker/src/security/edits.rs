//! Validates changes of grants, tokens and members, and turns them into writes.

use mete_client::security::fingerprint;
use mete_client::security::rights::{kind_word, rank_word, token_options};
use mete_client::security::wire::change_access_request::Change;
use mete_client::security::wire::{
    Grant, Grants, JoinRequest, Member, MemberKind, Profile, Rank, Token,
};
use mete_common::shell::quote;
use mete_model::{Code, RolePath};
use mete_state::access::AccessWrite;
use mete_state::{AgentCondition, State};
use prost::Message as _;

use super::records::{self, EVERYONE, GRANTS, TOKENS, member_key, put, token_key};
use super::review::is_root;
use crate::request::Refusal;

const MAX_GRANTS: usize = 2_000;
const MAX_TOKENS: usize = 1_000;
const MAX_PROFILE_BYTES: usize = 2_048;
const MAX_NAME_BYTES: usize = 253;
const MIN_TOKEN_PREFIX: usize = 8;
/// The size of an uncompressed P-256 point.
const PUBLIC_KEY_BYTES: usize = 65;

type Writes = Result<Vec<AccessWrite>, Refusal>;

fn ensure(condition: bool, fault: &str) -> Result<(), Refusal> {
    condition
        .then_some(())
        .ok_or_else(|| Refusal::new(Code::Invalid, fault))
}

fn check_name(name: &str) -> Result<(), Refusal> {
    let is_plain =
        name.trim() == name && !name.contains(|c: char| c.is_control() || ",:/".contains(c));
    let fault =
        "a name has 1 to 253 bytes, without control characters, ',', ':', '/' or outer spaces";
    ensure(
        is_plain && (1..=MAX_NAME_BYTES).contains(&name.len()),
        fault,
    )
}

fn role(path: &str) -> Result<RolePath, Refusal> {
    RolePath::new(path).map_err(|bad| Refusal::field("role", bad.to_string()))
}

fn check_grant(state: &State, grant: &Grant) -> Result<(), Refusal> {
    match grant.to.split_once(':') {
        Some(("user" | "group", name)) => check_name(name)?,
        _ => ensure(
            grant.to == EVERYONE,
            "a grant is to user:NAME, group:NAME or everyone",
        )?,
    }
    ensure(grant.rank() != Rank::Unspecified, "a grant needs a rank")?;
    if grant.role.is_empty() {
        return Ok(());
    }
    let is_scoped = matches!(grant.rank(), Rank::User | Rank::Operator);
    ensure(
        is_scoped,
        "only the ranks user and operator can be limited to a role",
    )?;
    let subtree = role(&grant.role)?;
    let missing = || {
        Refusal::new(
            Code::NotFound,
            format!("role '{subtree}' not found; create it with mete quota set"),
        )
    };
    state
        .roles()
        .find(|it| it.path.is_within(&subtree))
        .map(drop)
        .ok_or_else(missing)
}

fn check_profile(profile: &Profile) -> Result<(), Refusal> {
    use MemberKind::{Agent, Framework, Unspecified, User};
    let Profile {
        name,
        roles,
        run_as,
        privileged,
        login,
        groups,
        ..
    } = profile;
    let kind = profile.kind();
    ensure(kind != Unspecified, "a token needs a kind")?;
    ensure(
        profile.encoded_len() <= MAX_PROFILE_BYTES,
        "a token's names exceed 2 KiB in total",
    )?;
    ensure(
        !(name.is_empty() && matches!(kind, Framework | User)),
        "a token for a framework or a user needs --name",
    )?;
    let launches = *privileged || !run_as.is_empty();
    if kind == Framework {
        ensure(
            launches,
            "a framework needs --run-as USER, --run-as '*' or --privileged",
        )?;
    } else {
        ensure(
            !launches && roles.is_empty(),
            "--role, --run-as and --privileged are for frameworks only",
        )?;
    }
    ensure(
        !run_as.iter().any(|it| is_root(it)),
        "running as root needs --privileged instead of --run-as",
    )?;
    ensure(!login || kind == Agent, "--login is for agents only")?;
    ensure(
        groups.is_empty() || kind == User,
        "--group is for users only",
    )?;
    roles.iter().try_for_each(|it| role(it).map(drop))?;
    let mut names = Some(name)
        .filter(|it| !it.is_empty())
        .into_iter()
        .chain(run_as)
        .chain(groups);
    names.try_for_each(|it| check_name(it))
}

/// A change in words, for the audit log and for errors.
pub(crate) fn describe(change: &Change) -> String {
    let grant_text = |it: &Grant| {
        let scope = if it.role.is_empty() {
            "the cluster".to_owned()
        } else {
            format!("role '{}'", it.role)
        };
        format!("the rank {} of {} in {scope}", rank_word(it.rank()), it.to)
    };
    match change {
        Change::Grant(grant) => format!("grant {}", grant_text(grant)),
        Change::Revoke(grant) => format!("revoke {}", grant_text(grant)),
        Change::CreateToken(token) => {
            let profile = token.profile.clone().unwrap_or_default();
            format!(
                "create token {:.12} (uses: {}) for {}:{} {}",
                token.id,
                token.uses,
                kind_word(profile.kind()),
                profile.name,
                token_options(token)
            )
        }
        Change::RemoveToken(id) => format!("remove token {id:.12}"),
        Change::RemoveMember(it) => format!("remove {}:{}", kind_word(it.kind()), it.name),
    }
}

pub(crate) fn change(state: &State, change: &Change, now_ms: u64) -> Writes {
    let missing = || {
        Refusal::new(
            Code::NotFound,
            format!("cannot {}: it does not exist", describe(change)),
        )
    };
    let tokens = || records::list::<Token>(state, TOKENS, "");
    let mut grants = records::grants(state);
    match change {
        Change::Grant(grant) if grants.contains(grant) => {}
        Change::Grant(grant) => {
            check_grant(state, grant)?;
            ensure(
                grants.len() < MAX_GRANTS,
                "the limit of 2,000 grants is reached; grant to groups",
            )?;
            grants.push(grant.clone());
        }
        Change::Revoke(grant) => {
            grants.remove(
                grants
                    .iter()
                    .position(|it| it == grant)
                    .ok_or_else(missing)?,
            );
        }
        Change::CreateToken(token) => return create_token(state, token, now_ms),
        Change::RemoveToken(id) => {
            let found: Vec<Token> = tokens().filter(|it| it.id.starts_with(id)).collect();
            ensure(
                id.len() >= MIN_TOKEN_PREFIX && found.len() < 2,
                "give more digits of the token's id",
            )?;
            let key = token_key(&found.first().ok_or_else(missing)?.id);
            return Ok(vec![put(state, &key, Vec::new())]);
        }
        Change::RemoveMember(member) => {
            ensure(
                member.kind() != MemberKind::Master,
                "remove a master with: mete admin member rm",
            )?;
            let key = member_key(member.kind(), &member.name);
            records::get::<Member>(state, &key).ok_or_else(missing)?;
            return Ok(vec![put(state, &key, Vec::new())]);
        }
    }
    Ok(vec![put(state, GRANTS, Grants { grants }.encode_to_vec())])
}

/// Also deletes the tokens that have expired or are used up.
fn create_token(state: &State, token: &Token, now_ms: u64) -> Writes {
    let profile = token.profile.clone().unwrap_or_default();
    check_profile(&profile)?;
    ensure(
        !token.replace_unreachable || profile.kind() == MemberKind::Agent,
        "--replace-unreachable is for agents only",
    )?;
    let is_hash = token.id.len() == 64 && token.id.bytes().all(|it| it.is_ascii_hexdigit());
    ensure(
        is_hash && token.last_key.is_empty(),
        "a new token has its secret's SHA-256 as its id, and no last key",
    )?;
    ensure(
        is_usable(token, now_ms),
        "the token has no uses, or has expired by the master's clock",
    )?;
    let key = token_key(&token.id);
    if !state.access(&key).is_empty() {
        return Ok(Vec::new());
    }
    let (usable, spent): (Vec<Token>, _) =
        records::list(state, TOKENS, "").partition(|it| is_usable(it, now_ms));
    ensure(
        usable.len() < MAX_TOKENS,
        "the limit of 1,000 tokens is reached; use --uses",
    )?;
    let deletes = spent
        .iter()
        .map(|it| put(state, &token_key(&it.id), Vec::new()));
    Ok(deletes
        .chain([put(state, &key, token.encode_to_vec())])
        .collect())
}

pub(crate) fn is_usable(token: &Token, now_ms: u64) -> bool {
    token.uses > 0 && now_ms < token.expires_ms
}

fn check_replacement(state: &State, token: &Token, profile: &Profile) -> Result<(), Refusal> {
    let member = format!("{}:{}", kind_word(profile.kind()), profile.name);
    if !token.replace_unreachable {
        let detail = format!(
            "{member} is already enrolled; to replace it, an admin first runs: mete access rm {}",
            quote(&member)
        );
        return Err(Refusal::new(Code::AlreadyExists, detail));
    }
    let node = state.agent_of_node(&profile.name);
    if node.is_some_and(|it| it.condition == AgentCondition::Ready) {
        let detail = format!("{member} is still reachable, so the token cannot replace it");
        return Err(Refusal::new(Code::InUse, detail));
    }
    Ok(())
}

/// The new member's profile, and the writes that enrol it.
pub(crate) fn join(
    state: &State,
    request: &JoinRequest,
    now_ms: u64,
) -> Result<(Profile, Vec<AccessWrite>), Refusal> {
    let denied = |why: &str| {
        Refusal::new(
            Code::Denied,
            format!("the token {why}; an admin can issue another with: mete token create"),
        )
    };
    let at = token_key(&fingerprint(request.secret.as_bytes()));
    let mut token: Token = records::get(state, &at)
        .ok_or_else(|| denied("is unknown, removed, expired or used up"))?;
    let mut profile = token.profile.clone().unwrap_or_default();
    let kind = profile.kind();
    if now_ms >= token.expires_ms {
        return Err(denied("has expired"));
    }
    if ![MemberKind::Unspecified, kind].contains(&request.kind()) {
        return Err(denied(&format!(
            "is of the kind {}, not {}",
            kind_word(kind),
            kind_word(request.kind())
        )));
    }
    if request.dry_run {
        return Ok((profile, Vec::new()));
    }
    if profile.name.is_empty() {
        profile.name.clone_from(&request.name);
    } else if !request.name.is_empty() && request.name != profile.name {
        return Err(denied(&format!("is for the name '{}'", profile.name)));
    }
    check_name(&profile.name)?;
    ensure(
        request.public_key.len() == PUBLIC_KEY_BYTES,
        "the key is not a P-256 point",
    )?;
    let (key, name) = (
        fingerprint(&request.public_key),
        member_key(kind, &profile.name),
    );
    let present = records::get::<Member>(state, &name);
    // A master's first key is in no certificate, so only the one that joined can repeat it.
    let is_repeat = match &present {
        Some(present) => present.key == key && present.profile.as_ref() == Some(&profile),
        None => kind == MemberKind::Master && token.last_key == key,
    };
    if is_repeat {
        return Ok((profile, Vec::new()));
    }
    token.uses = token
        .uses
        .checked_sub(1)
        .ok_or_else(|| denied("is used up"))?;
    if present.is_some() {
        check_replacement(state, &token, &profile)?;
    }
    token.last_key.clone_from(&key);
    let mut writes = vec![put(state, &at, token.encode_to_vec())];
    if kind != MemberKind::Master {
        let member = Member {
            profile: Some(profile.clone()),
            key,
            joined_ms: now_ms,
            generation: 0,
        };
        writes.push(put(state, &name, member.encode_to_vec()));
    }
    Ok((profile, writes))
}
