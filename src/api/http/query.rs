//! Parses the query string of a URL.

use http::Request;

/// The query string of a request.
#[derive(Clone, Copy)]
pub(super) struct Query<'a>(pub(super) &'a str);

impl<'a> Query<'a> {
    pub(super) fn of<B>(request: &'a Request<B>) -> Query<'a> {
        Query(request.uri().query().unwrap_or_default())
    }

    /// Returns all values of a parameter, in order. A parameter without `=` has an empty value.
    pub(super) fn all(self, name: &str) -> impl Iterator<Item = &'a str> {
        let options = self.0.split('&').map(|it| it.split_once('=').unwrap_or((it, "")));
        options.filter(move |(found, _)| *found == name).map(|(_, value)| value)
    }

    /// Whether a parameter is present.
    pub(super) fn has(self, name: &str) -> bool {
        self.all(name).next().is_some()
    }

    /// Whether a parameter has this value.
    pub(super) fn is(self, name: &str, value: &str) -> bool {
        self.all(name).any(|found| found == value)
    }
}
