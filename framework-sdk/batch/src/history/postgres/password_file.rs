//! Reads libpq's password file: <https://www.postgresql.org/docs/current/libpq-pgpass.html>.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

/// The password for a host, port, database and user. A file that others can read is ignored.
pub(super) fn find(wanted: [&str; 4]) -> Option<String> {
    let named = std::env::var_os("PGPASSFILE").map(PathBuf::from);
    let mut paths = named
        .into_iter()
        .chain(std::env::home_dir().map(|it| it.join(".pgpass")));
    paths.find_map(|path| {
        let is_private = std::fs::metadata(&path).ok()?.permissions().mode() & 0o077 == 0;
        search(
            &std::fs::read_to_string(path).ok().filter(|_| is_private)?,
            wanted,
        )
    })
}

fn search(text: &str, wanted: [&str; 4]) -> Option<String> {
    let mut lines = text.lines().filter(|it| !it.starts_with('#')).map(fields);
    let line = lines.find(|it| {
        it.len() > wanted.len()
            && it
                .iter()
                .zip(wanted)
                .all(|(field, wanted)| field == "*" || field == wanted)
    });
    Some(line?.get(wanted.len()..)?.join(":"))
}

/// Splits a line at its colons. A backslash escapes the next character.
fn fields(line: &str) -> Vec<String> {
    let (mut fields, mut field, mut letters) = (Vec::new(), String::new(), line.chars());
    while let Some(letter) = letters.next() {
        match letter {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(letters.next().unwrap_or(letter)),
            _ => field.push(letter),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    #[test]
    fn first_matching_line_wins() {
        let text =
            "# db:*:*:*:no\ndb:1:mete\nother:*:*:*:no\r\ndb:*:mete:u:a\\:b\\\\\r\n*:*:*:*:any\n";
        let search = |user| super::search(text, ["db", "1", "mete", user]);
        assert_eq!(search("u").as_deref(), Some("a:b\\"));
        assert_eq!(search("v").as_deref(), Some("any"));
    }
}
