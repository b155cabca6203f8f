//! Finds out whether this machine's clock is too far from the masters' for certificates to work.

use std::time::Duration;

use super::pki::CLOCK_SKEW;
use super::wire::{MemberKind, WhoAmIRequest};
use super::{Credentials, files, now};
use crate::admin::access;
use crate::{AuthError, Dialer};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if every master that answers disagrees with this clock; `None` if none answers.
pub async fn check(credentials: &Credentials) -> Option<Result<(), String>> {
    // With a wrong clock, the stored certificate seems invalid and cannot be renewed.
    let bundle = match credentials.bundle().await {
        Ok(bundle) => bundle,
        Err(_) => files::read(credentials.directory()?).ok()?,
    };
    let dialer = Dialer::new(Some(Credentials::in_memory(bundle, Vec::new())));
    let mut result = None;
    for address in credentials.masters() {
        match tokio::time::timeout(TIMEOUT, compare(&dialer, &address)).await {
            Ok(Some(Ok(()))) => return Some(Ok(())),
            Ok(Some(Err(why))) => result = Some(Err(format!("{why} (master {address})"))),
            Ok(None) | Err(_) => {}
        }
    }
    result
}

async fn compare(dialer: &Dialer, address: &str) -> Option<Result<(), String>> {
    let mut client = match dialer.dial_as(MemberKind::Master, address).await {
        Ok(channel) => access(channel),
        Err(error) => {
            let cause = AuthError::find(&error)?;
            return matches!(cause, AuthError::Clock { .. }).then(|| Err(cause.to_string()));
        }
    };
    let answer = client.who_am_i(WhoAmIRequest {}).await.ok()?.into_inner();
    Some(check_skew(now().as_secs(), answer.host_clock_ms / 1000))
}

/// Takes Unix seconds.
fn check_skew(local: u64, master: u64) -> Result<(), String> {
    if local.abs_diff(master) <= CLOCK_SKEW.as_secs() {
        return Ok(());
    }
    Err(AuthError::clock(local, master).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_names_direction() {
        let check = |local: u64, master: u64| check_skew(local * 3600, master * 3600);
        assert_eq!(check(100, 114), Ok(()));
        assert!(check(100, 124).is_err_and(|it| it.contains("behind")));
        assert!(check(124, 100).is_err_and(|it| it.contains("ahead")));
    }
}
