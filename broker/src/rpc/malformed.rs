//! Gives each malformed item of a bulk request its own verdict, so that the others take effect.

use mete_model::Code;
use mete_proto::convert::{At, Faults, whole};
use mete_proto::types::v1::Verdict;
use mete_state::limits::ITEMS_OF_A_CALL;

use super::reply::verdict;

/// Keeps the verdicts of the largest request within one message.
const MAX_DETAIL_LEN: usize = 300;

/// Verdicts by position in the request.
#[derive(Debug, Default)]
pub(super) struct Malformed(Vec<(usize, Verdict)>);

impl Malformed {
    /// Removes the items that `read` rejects. A list that is too long or has no valid item stays
    /// as it is, so that validating the request fails.
    pub(super) fn take<T, U>(
        items: &mut Vec<T>,
        field: &str,
        read: impl Fn(&T, At<'_>, &mut Faults) -> Option<U>,
    ) -> Self {
        if items.len() > ITEMS_OF_A_CALL {
            return Self::default();
        }
        let list = At::root(field);
        let mut found = Vec::new();
        for (index, item) in items.iter().enumerate() {
            if let Err(faults) = whole(|faults| read(item, list.index(index), faults)) {
                let mut detail = faults.to_string();
                detail.truncate(detail.floor_char_boundary(MAX_DETAIL_LEN));
                found.push((index, verdict(Code::Invalid, detail)));
            }
        }
        if found.len() == items.len() {
            return Self::default();
        }
        let mut is_valid = (0..).map(|at| found.binary_search_by_key(&at, |it| it.0).is_err());
        items.retain(|_| is_valid.next() == Some(true));
        Self(found)
    }

    /// Merges these verdicts with the results of the valid items, in the order of the request.
    pub(super) fn merge<T>(self, valid: Vec<T>, wrap: impl Fn(usize, Verdict) -> T) -> Vec<T> {
        let (mut valid, mut all) = (valid.into_iter(), Vec::new());
        for (index, verdict) in self.0 {
            all.extend(valid.by_ref().take(index.saturating_sub(all.len())));
            all.push(wrap(index, verdict));
        }
        all.extend(valid);
        all
    }

    /// [`Self::merge`] for results that are verdicts.
    pub(super) fn among(self, valid: Vec<Verdict>) -> Vec<Verdict> {
        self.merge(valid, |_, verdict| verdict)
    }
}
