//! Treats a missing file as an absent value instead of an error.

use std::io;

/// Maps `NotFound` to `Ok(None)`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
