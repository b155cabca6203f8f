//! Finds import cycles among a crate's top-level modules. Code under `#[cfg(test)]` does not count.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::tokens::{Token, tokenize};

/// For each module, the modules that it imports, each with one file that does so.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a Path>>;

/// Describes the shortest cycle through each top-level module of the crate with this root file.
pub(super) fn find(root: &Path) -> io::Result<Vec<String>> {
    let mut imports = Imports {
        directory: root.with_file_name(""),
        ..Imports::default()
    };
    imports.scan_file(root, &[])?;
    let graph = imports.graph();
    let cycles: BTreeSet<_> = graph.keys().filter_map(|it| cycle(&graph, it)).collect();
    let describe = |cycle: &Vec<&str>| {
        let edges = cycle.iter().zip(cycle.iter().cycle().skip(1));
        let edges = edges.map(|(from, to)| format!("{} uses {to}", graph[from][to].display()));
        format!("module cycle: {}", edges.collect::<Vec<_>>().join(", "))
    };
    Ok(cycles.iter().map(describe).collect())
}

/// The shortest cycle through `start`, rotated to begin at its smallest name.
fn cycle<'a>(graph: &Graph<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut paths, mut visited) = (VecDeque::from([vec![start]]), BTreeSet::new());
    while let Some(mut path) = paths.pop_front() {
        for (&next, _) in graph.get(path.last()?).into_iter().flatten() {
            if next == start {
                let first = (0..path.len()).min_by_key(|&index| path[index])?;
                path.rotate_left(first);
                return Some(path);
            }
            if visited.insert(next) {
                paths.push_back([&path[..], &[next]].concat());
            }
        }
    }
    None
}

#[derive(Default)]
struct Imports {
    directory: PathBuf,
    /// A top-level module, a name that it takes from the crate root, and the file that does so.
    uses: Vec<(String, String, PathBuf)>,
    /// The names that the crate root imports, each with the module that it comes from.
    origins: BTreeMap<String, String>,
}

impl Imports {
    fn graph(&self) -> Graph<'_> {
        let mut graph = Graph::new();
        for (from, name, file) in &self.uses {
            let to = self.origins.get(name).unwrap_or(name);
            if from != to {
                graph.entry(from).or_default().entry(to).or_insert(file);
            }
        }
        graph
    }

    fn scan_file(&mut self, file: &Path, module: &[&str]) -> io::Result<()> {
        let source = fs::read_to_string(file)
            .map_err(|error| io::Error::other(format!("{}: {error}", file.display())))?;
        self.scan(&tokenize(&source), file, module)
    }

    fn scan(&mut self, mut tokens: &[Token<'_>], file: &Path, module: &[&str]) -> io::Result<()> {
        use Token::{Group, Word};
        while !tokens.is_empty() {
            let mut length = 1;
            match tokens {
                [Word("#"), Group('[', attribute), ..] if is_test_only(attribute) => {
                    let is_end = |it: &Token<'_>| matches!(it, Word(";" | ",") | Group('{', _));
                    length += tokens.iter().position(is_end).unwrap_or(0);
                }
                [Word("mod"), Word(name), body, ..] => {
                    length = 3;
                    self.scan_module(body, file, &[module, &[name]].concat())?;
                }
                [Word("use"), path @ ..] if module.is_empty() => self.record_origins(path),
                [Group(_, inner), ..] => self.scan(inner, file, module)?,
                _ => {
                    for name in root_names(tokens, module.len()) {
                        self.uses.push((module[0].into(), name.into(), file.into()));
                    }
                }
            }
            tokens = &tokens[length..];
        }
        Ok(())
    }

    fn scan_module(&mut self, body: &Token<'_>, file: &Path, module: &[&str]) -> io::Result<()> {
        if let [name] = *module {
            self.origins.insert(name.to_owned(), name.to_owned());
        }
        let path = self.directory.join(module.join("/"));
        match body {
            Token::Group(_, inline) => self.scan(inline, file, module),
            Token::Word(_) if path.join("mod.rs").exists() => {
                self.scan_file(&path.join("mod.rs"), module)
            }
            Token::Word(_) => self.scan_file(&path.with_extension("rs"), module),
        }
    }

    fn record_origins(&mut self, tokens: &[Token<'_>]) {
        let path = tokens.iter().take_while(|it| **it != Token::Word(";"));
        let mut names = path
            .flat_map(Token::words)
            .filter(|it| !matches!(*it, "crate" | "self" | "::"));
        let module = names.next().unwrap_or_default();
        for name in names {
            self.origins
                .entry(name.to_owned())
                .or_insert(module.to_owned());
        }
    }
}

fn is_test_only(attribute: &[Token<'_>]) -> bool {
    let words: Vec<_> = attribute.iter().flat_map(Token::words).collect();
    matches!(words[..], ["cfg", "test"] | ["cfg", "all", "test", ..])
}

/// The names that a path at the start of `tokens` takes from the root, `depth` modules above.
fn root_names<'a>(tokens: &[Token<'a>], depth: usize) -> Vec<&'a str> {
    use Token::{Group, Word};
    let rest = match (depth, tokens) {
        (1.., [Word("crate"), Word("::"), rest @ ..])
        | (1, [Word("super"), Word("::"), rest @ ..]) => rest,
        (2.., [Word("super"), Word("::"), rest @ ..]) => return root_names(rest, depth - 1),
        _ => return Vec::new(),
    };
    match rest {
        [Group(_, paths), ..] => {
            let paths = paths.split(|it| *it == Word(","));
            paths
                .filter_map(<[_]>::first)
                .flat_map(Token::words)
                .collect()
        }
        [Word(name), ..] => vec![name],
        [] => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cycles of a crate in which `a` uses `b`, `b` uses `c`, and `c` has this source.
    fn cycles(source: &str) -> usize {
        let directory = tempfile::tempdir().expect("a directory");
        let root = "mod a { use crate::b; } mod b { use crate::c; } mod c; pub use a::{A, B};";
        for (name, text) in [("lib.rs", root), ("c.rs", source)] {
            fs::write(directory.path().join(name), text).expect("written");
        }
        find(&directory.path().join("lib.rs")).expect("read").len()
    }

    #[test]
    fn finds_every_import_form() {
        for source in [
            "use crate::a::A;",
            "use crate::{c::C, a::{A, B}};",
            "use crate::B;",
            "fn f<'a>() { g('\"', '{', super::a::g()) }",
            "mod inner { use super::super::a; }",
            "#[cfg(test)] mod tests; use crate::a;",
        ] {
            assert_eq!(cycles(source), 1, "{source}");
        }
    }

    #[test]
    fn ignores_tests_and_text() {
        for source in [
            "#[cfg(test)] mod tests { use crate::a; }",
            "/// See [`crate::a`].",
            r##"const S: [&str; 2] = ["\" crate::a", r#"" crate::a"#];"##,
            "mod inner { use super::a; }",
        ] {
            assert_eq!(cycles(source), 0, "{source}");
        }
    }
}
