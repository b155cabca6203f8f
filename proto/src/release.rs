//! Which releases work together.

/// The major and minor number of a version.
#[must_use]
pub fn series(version: &str) -> Option<(u64, u64)> {
    let mut numbers = version.split('.').map(|it| it.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Whether an agent of this series is more than one minor release behind masters of that one.
#[must_use]
pub fn is_too_old(agent: (u64, u64), (major, minor): (u64, u64)) -> bool {
    agent < (major, minor.saturating_sub(1))
}
