//! Connects to PostgreSQL as its own client library, libpq, would with the same URL and environment:
//! <https://www.postgresql.org/docs/current/libpq-connect.html>. No message quotes a password.

mod password_file;
mod tls;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio::task::JoinSet;
use tokio_postgres::Config;
use tokio_postgres::error::SqlState;
use url::Url;

use self::tls::Tls;
use super::connection::Connection;
use super::{CONNECT_TIMEOUT, Error, within};

/// The parameters of a URL, and the variables that stand in for them.
const PARAMETERS: [(&str, &str); 15] = [
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("application_name", "PGAPPNAME"),
    ("options", "PGOPTIONS"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("channel_binding", "PGCHANNELBINDING"),
];

/// Where a local server has its socket, by distribution.
const SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

const INVALID: &str = "invalid PostgreSQL URL; percent-encode special characters in a password, and name only one host";

type Parameters = BTreeMap<String, String>;

fn parameters_of(text: &str) -> Result<Parameters, String> {
    let url = Url::parse(text).map_err(|_| INVALID)?;
    let port = url.port().map(|it| it.to_string()).unwrap_or_default();
    let parts = [
        ("user", url.username()),
        ("password", url.password().unwrap_or_default()),
        (
            "host",
            url.host_str().unwrap_or_default().trim_matches(['[', ']']),
        ),
        ("port", &port),
        ("dbname", url.path().trim_start_matches('/')),
    ];
    let parts =
        parts.map(|(name, value)| (name.into(), percent_decode_str(value).decode_utf8_lossy()));
    let mut parameters = Parameters::new();
    for (name, value) in parts.into_iter().chain(url.query_pairs()) {
        // Ignoring a misspelled `sslmode` would turn off the certificate check.
        if PARAMETERS.iter().all(|it| it.0 != name) {
            let known = PARAMETERS.map(|it| it.0).join(", ");
            return Err(format!(
                "unknown URL parameter '{name}'; expected one of {known}"
            ));
        }
        parameters.extend((!value.is_empty()).then(|| (name.into_owned(), value.into_owned())));
    }
    match parameters.get("host") {
        Some(host) if host.contains(',') => Err(INVALID.to_owned()),
        Some(_) | None => Ok(parameters),
    }
}

fn configure(mut parameters: Parameters) -> Result<(Config, Tls), String> {
    let tls = Tls::take(&mut parameters)?;
    let quoted = parameters.iter().map(|(name, value)| {
        format!(
            "{name}='{}'",
            value.replace('\\', "\\\\").replace('\'', "\\'")
        )
    });
    let config = quoted.collect::<Vec<_>>().join(" ").parse::<Config>();
    let mut config = config.map_err(|error| super::with_causes(&error))?;
    config.ssl_mode(tls.mode);
    Ok((config, tls))
}

pub(super) fn check(text: &str) -> Result<(), String> {
    configure(parameters_of(text)?).map(drop)
}

/// The URL without its password.
pub(super) fn masked(text: &str) -> Option<String> {
    let mut url = Url::parse(text).ok()?;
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

/// The URL's parameters, completed from the environment, the defaults and the password file.
fn completed(text: &str) -> Result<Parameters, String> {
    let given = parameters_of(text)?;
    let inherited = PARAMETERS
        .iter()
        .filter_map(|(name, variable)| Some(((*name).to_owned(), std::env::var(variable).ok()?)));
    let mut all: Parameters = inherited
        .filter(|it| !it.1.is_empty())
        .chain(given)
        .collect();
    let mut or = |name: &str, default: &str| {
        all.entry(name.to_owned())
            .or_insert_with(|| default.to_owned())
            .clone()
    };
    let user = or(
        "user",
        &uzers::get_current_username()
            .unwrap_or_default()
            .to_string_lossy(),
    );
    let (database, port) = (or("dbname", &user), or("port", "5432"));
    let has_socket = |it: &&str| Path::new(it).join(format!(".s.PGSQL.{port}")).exists();
    let local = SOCKET_DIRECTORIES
        .into_iter()
        .find(has_socket)
        .unwrap_or("localhost");
    let host = all
        .get("host")
        .or(all.get("hostaddr"))
        .map_or(local, String::as_str)
        .to_owned();
    if !all.contains_key("password") {
        let host = if host.starts_with('/') {
            "localhost"
        } else {
            &host
        };
        all.extend(
            password_file::find([host, &port, &database, &user])
                .map(|it| ("password".to_owned(), it)),
        );
    }
    all.insert("host".to_owned(), host);
    Ok(all)
}

pub(super) async fn connect(url: &str) -> Result<Connection, Error> {
    let url = url.to_owned();
    // This reads files, and may ask a directory service for the user's name.
    let prepare = move || {
        let (config, tls) = completed(&url)
            .and_then(configure)
            .map_err(Error::Settings)?;
        Ok::<_, Error>((config, tls.connector()?))
    };
    let (config, connector) = tokio::task::spawn_blocking(prepare)
        .await
        .map_err(std::io::Error::other)??;
    // The client's own timeout covers only the TCP handshake.
    let limit: Duration = config
        .get_connect_timeout()
        .copied()
        .unwrap_or(CONNECT_TIMEOUT);
    let (client, connection) = within(limit, async {
        config.connect(connector).await.map_err(explained)
    })
    .await?;
    let mut task = JoinSet::new();
    // The client reports a broken connection.
    task.spawn(async { drop(connection.await) });
    Ok(Connection::Postgres(client, task))
}

/// Adds the likely cause to an error from connecting.
fn explained(error: tokio_postgres::Error) -> Error {
    let cause =
        std::error::Error::source(&error).and_then(|it| it.downcast_ref::<std::io::Error>());
    let advice = if error.code() == Some(&SqlState::INVALID_PASSWORD) {
        "a password file needs mode 600 and five fields"
    } else if cause.is_some_and(|it| it.kind() == std::io::ErrorKind::InvalidData) {
        // rustls reports through I/O errors of this kind.
        "check the CA and the host name; certificates must be X.509 v3, and the server's not a CA's"
    } else {
        return error.into();
    };
    Error::Connection(Box::new(error.into()), advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_read_as_by_libpq() {
        let url = "postgresql://me:a%40'%5Cb@[::1]:5433/my%20db?connect_timeout=9&target_session_attrs=read-write";
        let (config, _) = parameters_of(url).and_then(configure).expect("a URL");
        assert_eq!(config.get_password(), Some(&b"a@'\\b"[..]));
        assert_eq!(
            (config.get_dbname(), config.get_ports()),
            (Some("my db"), &[5433][..])
        );
        assert_eq!(
            config.get_hosts(),
            [tokio_postgres::config::Host::Tcp("::1".into())]
        );
        assert_eq!(config.get_connect_timeout(), Some(&Duration::from_secs(9)));
    }

    #[test]
    fn missing_file_is_named() {
        let url = "postgresql://db/mete?sslrootcert=/no/ca";
        let (_, tls) = parameters_of(url).and_then(configure).expect("a URL");
        let error = tls.connector().map(drop).expect_err("no file");
        assert!(error.to_string().contains("/no/ca"), "{error}");
    }
}
