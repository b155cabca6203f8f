//! Checks PostgreSQL URLs, and explains failed connections. No message quotes a password.
//!
//! The parameters are libpq's: <https://www.postgresql.org/docs/current/libpq-connect.html>.

use std::borrow::Cow;
use std::io::ErrorKind;
use std::str::FromStr as _;

use sqlx::any::AnyConnectOptions;
use sqlx::postgres::{PgConnectOptions, PgSslMode};

use super::Error;

/// sqlx ignores any other, so a misspelled `sslmode` would turn off the certificate check.
const PARAMETERS: [&str; 12] = [
    "sslmode",
    "sslrootcert",
    "sslcert",
    "sslkey",
    "host",
    "hostaddr",
    "port",
    "dbname",
    "user",
    "password",
    "application_name",
    "options",
];

const FILE_PARAMETERS: [&str; 3] = ["sslrootcert", "sslcert", "sslkey"];

const INVALID: &str = "invalid PostgreSQL URL; percent-encode special characters in a password, and name only one host";

pub(super) fn check(text: &str) -> Result<(), String> {
    let options = AnyConnectOptions::from_str(text).map_err(|_| INVALID)?;
    for (name, value) in options.database_url.query_pairs() {
        if !PARAMETERS.contains(&&*name) {
            let known = PARAMETERS.join(", ");
            return Err(format!(
                "unknown URL parameter '{name}'; expected one of {known}"
            ));
        }
        if name == "sslmode" && value.parse::<PgSslMode>().is_err() {
            let known = "disable, allow, prefer, require, verify-ca or verify-full";
            return Err(format!("sslmode must be {known}"));
        }
    }
    match PgConnectOptions::from_str(text) {
        Ok(options) if !options.get_host().contains(',') => Ok(()),
        _ => Err(INVALID.to_owned()),
    }
}

/// The URL without its password.
pub(super) fn masked(text: &str) -> Option<String> {
    let mut url = AnyConnectOptions::from_str(text).ok()?.database_url;
    if url.password().is_some() {
        url.set_password(Some("***")).ok()?;
    }
    let pairs = url.query().into_iter().flat_map(|it| it.split('&'));
    let pairs = pairs.map(|it| match it.starts_with("password=") {
        true => "password=***",
        false => it,
    });
    let query = pairs.collect::<Vec<_>>().join("&");
    url.set_query(Some(query.as_str()).filter(|it| !it.is_empty()));
    Some(url.into())
}

/// The URL to connect to. As in libpq, `sslmode=require` checks the certificate if a CA is named.
pub(super) fn prepared(text: &str) -> Result<String, Error> {
    let mut url = AnyConnectOptions::from_str(text)?.database_url;
    let parameter = |name: &str| -> Option<Cow<'_, str>> {
        url.query_pairs()
            .filter(|it| it.0 == name)
            .last()
            .map(|it| it.1)
    };
    for path in FILE_PARAMETERS.into_iter().filter_map(parameter) {
        if let Err(error) = std::fs::File::open(&*path) {
            return Err(Error::Certificate(path.into_owned(), error));
        }
    }
    let is_required = parameter("sslmode").is_some_and(|it| it.eq_ignore_ascii_case("require"));
    if is_required && parameter("sslrootcert").is_some() {
        url.query_pairs_mut().append_pair("sslmode", "verify-ca");
    }
    Ok(url.into())
}

/// Adds the likely cause to an error from connecting.
pub(super) fn explained(error: sqlx::Error) -> Error {
    const INVALID_PASSWORD: &str = "28P01";
    let code = error.as_database_error().and_then(|it| it.code());
    let is_password = code.as_deref() == Some(INVALID_PASSWORD);
    // rustls reports through I/O errors of this kind.
    let is_tls = matches!(&error, sqlx::Error::Io(it) if it.kind() == ErrorKind::InvalidData);
    let advice = if is_password {
        "a password file needs mode 600 and five fields"
    } else if is_tls {
        "check the CA and the host name; certificates must be X.509 v3, and the server's not a CA's"
    } else {
        return error.into();
    };
    Error::Connection(Box::new(error.into()), advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(query: &str) -> PgSslMode {
        let url = prepared(&format!("postgresql://db/mete?{query}")).expect(query);
        PgConnectOptions::from_str(&url)
            .expect(query)
            .get_ssl_mode()
    }

    #[test]
    fn named_ca_is_checked() {
        assert!(matches!(mode("sslmode=require"), PgSslMode::Require));
        let with_ca = mode("sslmode=require&sslrootcert=/dev/null");
        assert!(matches!(with_ca, PgSslMode::VerifyCa));
    }

    #[test]
    fn missing_file_is_named() {
        let error = prepared("postgresql://db/mete?sslkey=/no/key").expect_err("no file");
        assert!(error.to_string().contains("/no/key"), "{error}");
    }
}
