//! URL query strings and form bodies.

#[derive(Debug, Default)]
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    pub(super) fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    pub(super) fn all(&self, key: &'static str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |it| it.0 == key)
            .map(|it| it.1.trim())
    }

    /// Empty if the key is absent.
    pub(super) fn get(&self, key: &'static str) -> &str {
        self.all(key).next().unwrap_or_default()
    }

    /// A link to the first page of this view, with one value replaced.
    pub(super) fn with(&self, key: &str, value: &str) -> String {
        let others = self.0.iter().filter(|it| it.0 != key && it.0 != "page");
        // Pages are numbered within the part of a list that `below` selects.
        let others = others.filter(|it| it.0 != "below" || key == "page");
        link("", others.map(|it| (&*it.0, &*it.1)).chain([(key, value)]))
    }

    /// Whether each word of `search` occurs in one of the fields, in any case.
    pub(super) fn matches(&self, fields: impl FnOnce() -> String) -> bool {
        let search = self.get("search").to_lowercase();
        search.is_empty() || {
            let text = fields().to_lowercase();
            search.split_whitespace().all(|word| text.contains(word))
        }
    }
}

/// A relative link to a view. Empty values are left out.
pub(super) fn link<'a>(view: &str, pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(pairs.into_iter().filter(|it| !it.1.is_empty()));
    format!("{view}?{}", query.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_resets_position() {
        let query = Query::parse(b"state=failed&below=90&page=2");
        assert_eq!(query.with("page", "3"), "?state=failed&below=90&page=3");
        assert_eq!(query.with("below", "40"), "?state=failed&below=40");
        assert_eq!(query.with("state", "running"), "?state=running");
    }
}
