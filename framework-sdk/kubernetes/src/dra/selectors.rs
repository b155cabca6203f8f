//! Finds the GPUs that a claim's selectors can match, so that no others are reclaimed for it.
//!
//! It understands only tests of an attribute for a string, joined by `&&`. Leaving out any other test
//! yields too many GPUs, never too few.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::resource::v1::{Device, DeviceSelector, ResourceSlice};

use super::gpus::{is_gpu_driver, text};

/// An attribute's domain and name, and the value that it must have.
type Test<'a> = (&'a str, &'a str, &'a str);

fn unquoted(text: &str) -> Option<&str> {
    let inner = |quote| text.trim().strip_prefix(quote)?.strip_suffix(quote);
    inner('\'')
        .or_else(|| inner('"'))
        .filter(|it| !it.contains(['\'', '"', '\\']))
}

/// Reads `device.attributes['DOMAIN'].NAME == 'VALUE'`.
fn test(text: &str) -> Option<Test<'_>> {
    let (attribute, value) = text.split_once("==")?;
    let (domain, name) = attribute
        .trim()
        .strip_prefix("device.attributes[")?
        .split_once("].")?;
    let is_name = name
        .chars()
        .all(|it| it.is_ascii_alphanumeric() || it == '_');
    is_name.then_some((unquoted(domain)?, name, unquoted(value)?))
}

fn tests(expression: &str) -> impl Iterator<Item = Test<'_>> {
    // Below an alternative, a negation or a macro, a test need not hold.
    let is_nested = |part: &str| part.matches('(').count() != part.matches(')').count();
    let is_conjunction = !expression.contains(['|', '?']) && !expression.split("&&").any(is_nested);
    expression
        .split("&&")
        .filter(move |_| is_conjunction)
        .filter_map(test)
}

fn passes(driver: &str, device: &Device, (domain, name, value): Test<'_>) -> bool {
    let found = match domain == driver {
        true => text(driver, device, name),
        false => text(driver, device, &format!("{domain}/{name}")),
    };
    found == Some(value)
}

/// The Node and name of each GPU that a request may get; `None` if its selectors rule out none.
pub(super) fn matching(
    selectors: &[DeviceSelector],
    slices: impl FnOnce() -> Vec<Arc<ResourceSlice>>,
) -> Option<BTreeSet<(String, String)>> {
    let expressions = selectors.iter().flat_map(|it| &it.cel);
    let tests = Vec::from_iter(expressions.flat_map(|it| tests(&it.expression)));
    let slices = (!tests.is_empty()).then(slices)?;
    let mut all = BTreeSet::new();
    for spec in slices
        .iter()
        .map(|it| &it.spec)
        .filter(|it| is_gpu_driver(&it.driver))
    {
        for device in spec.devices.iter().flatten() {
            let node = spec.node_name.as_ref().or(device.node_name.as_ref());
            if let Some(node) =
                node.filter(|_| tests.iter().all(|it| passes(&spec.driver, device, *it)))
            {
                all.insert((node.clone(), device.name.clone()));
            }
        }
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_tests_that_must_hold() {
        let one = "device.attributes['d'].uuid == \"GPU-a\"";
        let read =
            |expression: String| Vec::from_iter(tests(&expression).map(|it| format!("{it:?}")));
        for understood in [
            one.to_owned(),
            format!("a.isGreaterThan(quantity('1')) &&\n{one} && b"),
        ] {
            assert_eq!(read(understood), [r#"("d", "uuid", "GPU-a")"#]);
        }
        for other in [
            format!("{one} || a"),
            format!("!(a && {one} && b)"),
            format!("a ? b : c && {one}"),
            format!("{one} + 'b'"),
            one.replace("==", "!="),
            one.replace("uuid", "uuid.lowerAscii()"),
        ] {
            assert_eq!(read(other), [""; 0]);
        }
    }
}
