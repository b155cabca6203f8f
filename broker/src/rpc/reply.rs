//! Validates requests and unpacks the event loop's replies, for the framework and admin services.

use mete_model::{Code, RunId};
use mete_proto::convert::{Faults, whole, write_run};
use mete_proto::types::v1::{Run, Verdict as WireVerdict};
use mete_state::{ItemVerdict, Verdict};
use tonic::Status;

use super::status;
use crate::request::Reply;

/// Reads a request. Fails with `INVALID` and every fault that `read` found.
pub(super) fn validate<T>(read: impl FnOnce(&mut Faults) -> Option<T>) -> Result<T, Status> {
    whole(read).map_err(|faults| status::invalid(&faults))
}

/// The revision and verdict of a command.
pub(super) fn applied(reply: Reply) -> Result<(u64, Verdict), Status> {
    let Reply::Applied { revision, verdict } = reply else {
        return Err(wrong_reply());
    };
    Ok((revision, verdict))
}

/// The verdicts of a decline or a rescind.
pub(super) fn offer_verdicts(reply: Reply) -> Result<Vec<WireVerdict>, Status> {
    let Reply::Offers { verdicts: items } = reply else {
        return Err(wrong_reply());
    };
    Ok(verdicts(items))
}

/// The first runs, as many as fit in a page.
pub(super) fn bounded(runs: &[RunId]) -> Vec<Run> {
    let mut bytes = 0;
    let fits = |run: &Run| {
        bytes += prost::encoding::message::encoded_len(1, run);
        bytes <= super::framework_pages::PAGE_BYTES
    };
    runs.iter().map(write_run).take_while(fits).collect()
}

/// The error for a reply of the wrong kind.
pub(super) fn wrong_reply() -> Status {
    status::refuse(
        Code::Internal,
        "internal error: the reply does not match the request; please report this",
    )
}

pub(super) fn verdicts(items: Vec<ItemVerdict>) -> Vec<WireVerdict> {
    let write = |item: ItemVerdict| verdict(item.code, item.detail);
    items.into_iter().map(write).collect()
}

pub(super) fn verdict(code: Code, detail: String) -> WireVerdict {
    WireVerdict {
        code: code.as_str().to_owned(),
        detail,
        ..WireVerdict::default()
    }
}
