//! Settings that several daemons share.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::Setting;
use super::kinds::{ADDRESS, FRAMEWORK, LISTENER};

/// The permitted range of a framework's failover timeout.
pub(super) const FAILOVER_TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(365 * 86_400);

/// The `masters` setting.
pub(super) fn masters<S: 'static>(at: fn(&mut S) -> &mut Vec<String>) -> Setting<S> {
    Setting::many(
        "masters",
        "Addresses of the masters; one is enough to discover the others",
        ADDRESS,
        &["m1:7443", "m2:7443", "m3:7443"],
        at,
    )
}

/// The `insecure` setting.
pub(super) fn insecure<S: 'static>(at: fn(&mut S) -> &mut bool) -> Setting<S> {
    let about = "In an open cluster, serve other users and machines, although nothing is authenticated or encrypted";
    Setting::switch("insecure", about, at).flag("insecure", "")
}

/// The `listen` setting.
pub(super) fn listen<S: 'static>(about: &'static str, at: fn(&mut S) -> &mut String) -> Setting<S> {
    Setting::one("listen", about, LISTENER, at).flag("listen", "ADDR")
}

/// The `advertise` setting.
pub(super) fn advertise<S: 'static>(
    example: &'static str,
    at: fn(&mut S) -> &mut Option<String>,
) -> Setting<S> {
    let about = "Address that others should dial, such as a name or a forwarded port; by default \
                 the listen address, or one of this machine's if that is 0.0.0.0 or [::]";
    Setting::maybe("advertise", about, ADDRESS, example, at).flag("advertise", "HOST:PORT")
}

/// The `metrics` setting.
pub(super) fn metrics<S: 'static>(
    example: &'static str,
    at: fn(&mut S) -> &mut Option<String>,
) -> Setting<S> {
    let about = "Serve /metrics, /healthz and /readyz on this address, over HTTP without \
                 authentication";
    Setting::maybe("metrics", about, LISTENER, example, at).flag("metrics", "ADDR")
}

/// The `framework.name` setting.
pub(super) fn name<S: 'static>(about: &'static str, at: fn(&mut S) -> &mut String) -> Setting<S> {
    Setting::one("framework.name", about, FRAMEWORK, at).flag("name", "NAME")
}

/// Converts the SDK's validation errors to pairs of settings key and message.
pub(super) fn faults_of(
    checked: mete_sdk::Result<()>,
    key_of: fn(&str) -> &'static str,
) -> Vec<(&'static str, String)> {
    match checked {
        Ok(()) => Vec::new(),
        Err(mete_sdk::Error::Invalid(wrong)) => {
            let fields = wrong.fields.into_iter();
            fields
                .map(|field| (key_of(&field.field), field.fault))
                .collect()
        }
        Err(other) => vec![(key_of(""), other.to_string())],
    }
}
