//! Finds the test binaries that hold a test by reading the source, so that only those are compiled.
//!
//! nextest itself has to build every binary before it can list their tests.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde_json::Value;

use crate::process::{metadata, read};
use crate::tokens::Token::{Group, Word};
use crate::tokens::{Token, tokenize};

/// A Cargo target with tests.
#[derive(Debug)]
pub(crate) struct Binary {
    pub(crate) package: String,
    /// Cargo's option that selects it within the package.
    pub(crate) option: String,
    /// The names of its tests, as nextest shows them.
    pub(crate) tests: Vec<String>,
}

/// Every target of the workspace that `cargo test` builds.
pub(crate) fn binaries() -> Result<Vec<Binary>> {
    let metadata = metadata()?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut binaries = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        for target in package["targets"].as_array().into_iter().flatten() {
            if target["test"] == true {
                let option = match text(&target["kind"][0]).as_str() {
                    "lib" => "--lib".to_owned(),
                    kind => format!("--{kind}={}", text(&target["name"])),
                };
                binaries.push(Binary {
                    package: text(&package["name"]),
                    option,
                    tests: tests_of(text(&target["src_path"]).as_ref())?,
                });
            }
        }
    }
    Ok(binaries)
}

/// Cargo's options for the binaries with a test whose name contains one of `names`.
pub(crate) fn select(binaries: &[Binary], names: &[&str]) -> BTreeSet<String> {
    let is_named = |test: &String| names.iter().any(|name| test.contains(name));
    (binaries.iter())
        .filter(|binary| binary.tests.iter().any(is_named))
        .flat_map(|it| [format!("--package={}", it.package), it.option.clone()])
        .collect()
}

/// The tests of the crate with this root file.
pub(crate) fn tests_of(root: &Path) -> Result<Vec<String>> {
    let mut scanner = Scanner::default();
    scanner.scan_file(root, &root.with_file_name(""), "")?;
    Ok(scanner.tests)
}

#[derive(Default)]
struct Scanner {
    tests: Vec<String>,
    /// The tests in the body of each macro. A call makes a module of them for each argument.
    macros: BTreeMap<String, Vec<String>>,
}

impl Scanner {
    /// `folder` holds the file's submodules, and `prefix` is its module path with a final `::`.
    fn scan_file(&mut self, file: &Path, folder: &Path, prefix: &str) -> Result<()> {
        let source = read(file)?;
        let file = SourceFile {
            path: file,
            text: &source,
        };
        self.scan(&tokenize(&source), &file, folder, prefix)
    }

    fn scan(
        &mut self,
        mut tokens: &[Token<'_>],
        file: &SourceFile<'_>,
        folder: &Path,
        prefix: &str,
    ) -> Result<()> {
        let mut is_test = false;
        while !tokens.is_empty() {
            let mut length = 1;
            match tokens {
                [Word("#"), Group('[', attribute), ..] => {
                    length = 2;
                    is_test |= matches!(
                        attribute[..],
                        [Word("test")] | [Word("tokio"), Word("::"), Word("test"), ..]
                    );
                }
                [Word("fn"), Word(name), ..] if is_test => {
                    is_test = false;
                    self.tests.push(format!("{prefix}{name}"));
                }
                [Word("mod"), Word(name), Group('{', body), ..] => {
                    length = 3;
                    self.scan(body, file, &folder.join(name), &format!("{prefix}{name}::"))?;
                }
                [Word("mod"), Word(name), Word(";"), ..] => {
                    let (path, folder) = file.submodule(name, folder);
                    self.scan_file(&path, &folder, &format!("{prefix}{name}::"))?;
                }
                [Word("macro_rules"), Word("!"), Word(name), body, ..] => {
                    length = 4;
                    let words = body.words();
                    let tests = words.windows(4).filter(|it| it[..3] == ["#", "test", "fn"]);
                    let tests = tests.map(|it| it[3].to_owned()).collect();
                    self.macros.insert((*name).to_owned(), tests);
                }
                [Word(name), Word("!"), arguments, ..] => {
                    for test in self.macros.get(*name).into_iter().flatten() {
                        let modules = arguments.words().into_iter().filter(|it| *it != ",");
                        self.tests
                            .extend(modules.map(|module| format!("{prefix}{module}::{test}")));
                    }
                }
                // Such as the body of `proptest!`.
                [Group(_, inner), ..] => self.scan(inner, file, folder, prefix)?,
                _ => {}
            }
            tokens = &tokens[length..];
        }
        Ok(())
    }
}

struct SourceFile<'a> {
    path: &'a Path,
    text: &'a str,
}

impl SourceFile<'_> {
    /// The file of `mod name;`, and the folder of its own submodules.
    fn submodule(&self, name: &str, folder: &Path) -> (PathBuf, PathBuf) {
        // Tokens leave out strings, so a `path` attribute is read from the text.
        let attribute = self.text.split_once(&format!("\"]\nmod {name};"));
        if let Some((_, path)) = attribute.and_then(|it| it.0.rsplit_once('\n'))
            && let Some(path) = path.strip_prefix("#[path = \"")
        {
            let path = self.path.with_file_name(path);
            return (path.clone(), path.with_file_name(""));
        }
        let folder = folder.join(name);
        match folder.join("mod.rs") {
            path if path.exists() => (path, folder),
            _ => (folder.with_extension("rs"), folder),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn names_tests_by_their_modules() {
        let folder = tempfile::tempdir().expect("a directory");
        let main = "macro_rules! each { ($n:ident) => { mod $n { #[test] fn sqlite() {} } } }
            mod flat; mod deep;\n#[path = \"deep/far.rs\"]\nmod moved;
            fn helper() {} // #[test] fn comment() {}
            #[cfg(test)] mod tests { fn fixture() {} #[test] #[should_panic] fn inline() {} }";
        fs::create_dir(folder.path().join("deep")).expect("a folder");
        for (file, text) in [
            ("main.rs", main),
            (
                "flat.rs",
                "#[tokio::test(start_paused)] async fn waits() {}",
            ),
            ("deep/mod.rs", "each!(one, two);"),
            (
                "deep/far.rs",
                "proptest! { #[test] fn holds(n in 0..9) {} }",
            ),
        ] {
            fs::write(folder.path().join(file), text).expect("written");
        }
        let expected = [
            "flat::waits",
            "deep::one::sqlite",
            "deep::two::sqlite",
            "moved::holds",
            "tests::inline",
        ];
        let tests = tests_of(&folder.path().join("main.rs"));
        assert_eq!(tests.expect("readable"), expected);
    }

    #[test]
    fn selects_only_binaries_with_a_match() {
        let binaries = binaries().expect("the workspace");
        let select = |name| Vec::from_iter(select(&binaries, &[name]));
        assert_eq!(
            select("test_index::tests::selects_only"),
            ["--bin=mete-xtask", "--package=mete-xtask"]
        );
        assert!(select("no test has this name").is_empty());
    }
}
