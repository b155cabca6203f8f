//! Settings that several daemons share.

use super::Setting;
use super::kinds::ADDRESS;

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
    let about = "Allow non-loopback addresses, although connections are not encrypted";
    Setting::switch("insecure", about, at).flag("insecure", "")
}
