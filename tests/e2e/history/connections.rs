//! PostgreSQL as sites run it: with a private CA, and behind a connection pooler.

use super::cluster::{
    self, assert_complete, configure, restart, run, wait_for_status, wait_for_stored,
};
use crate::support::postgres::Postgres;

/// Two CAs, and the server's certificate from `own` for the name `db.example`.
const CERTIFICATES: &str = "
key='-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2'
for ca in own other; do openssl req -x509 $key -subj /CN=$ca -keyout $ca.key -out $ca.pem; done
openssl req -x509 $key -subj /CN=db -CA own.pem -CAkey own.key -keyout data/server.key -out data/server.crt \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:db.example
echo 'ssl = on' >>data/postgresql.conf
pwd";

#[test]
fn trusts_what_psql_trusts() {
    let Some(mut server) = Postgres::new() else {
        return;
    };
    let directory = server.shell(CERTIFICATES);
    server.kill();
    server.start();
    let mut site = cluster::start(&["METE_LOG=info"]);
    for (parameters, is_trusted) in [
        ("sslmode=verify-ca&sslrootcert=DIR/own.pem", true),
        ("sslmode=verify-ca&sslrootcert=DIR/other.pem", false),
        ("sslmode=require&sslrootcert=DIR/other.pem", false),
        ("sslmode=verify-full&sslrootcert=DIR/own.pem", false),
        (
            "sslmode=verify-full&sslrootcert=DIR/own.pem&host=db.example&hostaddr=127.0.0.1",
            true,
        ),
        (
            "sslmode=require&channel_binding=require&target_session_attrs=read-write",
            true,
        ),
    ] {
        let url = format!("{}?{}", server.url(), parameters.replace("DIR", &directory));
        let psql = server.shell(&format!("psql '{url}' -XAtc 'SELECT 1' || true"));
        assert_eq!(psql == "1", is_trusted, "{parameters}");
        // The server's CA is among the system's, too.
        let variables = [
            format!("METE_HISTORY__DATABASE={url}"),
            format!("SSL_CERT_FILE={directory}/own.pem"),
        ];
        configure(&mut site, "batch", &variables);
        restart(&mut site);
        run(&site, &["job"]);
        wait_for_status(&site, parameters, |it| match is_trusted {
            true => it.unarchived == 0 && it.history_error.is_empty(),
            false => it.history_error.contains("certificate"),
        });
    }
}

#[test]
fn works_behind_pgbouncer() {
    let Some(server) = Postgres::new() else {
        return;
    };
    let Some(url) = server.start_pooler() else {
        return;
    };
    let database = format!("METE_HISTORY__DATABASE={url}?connect_timeout=20");
    let site = cluster::start(&[&database, "METE_HISTORY__RECENT_JOBS=0"]);
    let names = ["a", "b", "c"];
    for count in 1..=names.len() {
        run(&site, &names[count - 1..count]);
        wait_for_stored(&site, &[]);
        assert_complete(&site, &names[..count]);
    }
}
