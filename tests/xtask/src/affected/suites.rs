//! Divides the tests into suites, and finds what each of them uses.
//!
//! A suite is a crate, a top-level module of the end-to-end tests, or a file of Python tests.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde_json::Value;

use super::rules::{self, E2E, FIXTURES, HARNESSES, PARTS, SUBJECTS, matches, matches_any};
use super::source::{Mentions, paths_in, text_of};
use crate::process::{metadata, read, root, source_files};
use crate::{python, test_index};

/// The package of the binary and of the end-to-end tests.
pub(super) const BINARY: &str = "mete";

/// The folders of a crate that its library does not contain.
const NOT_LIBRARY: &[&str] = &["tests", "benches", "examples", "proptest-regressions"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Crate { has_doctests: bool },
    EndToEnd,
    Python,
}

#[derive(Debug)]
pub(super) struct Suite {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// Its folder, or its file without the extension.
    pub(super) path: String,
    /// The workspace's crates that it runs.
    pub(super) crates: BTreeSet<String>,
    /// Its own path, and those of the modules that it imports other than fixtures.
    modules: BTreeSet<String>,
    /// The paths that its source names, each relative to some folder.
    named: BTreeSet<String>,
}

/// What a file is to the tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role<'a> {
    /// Source of the crate with this name.
    Library(&'a str),
    /// Tests of the suite with this path.
    Tests(&'a str),
    /// A helper or data in this folder of suites.
    Shared(&'a str),
    PythonPackage,
    Page,
    /// It can affect anything.
    Unknown,
}

impl Suite {
    pub(super) fn is_affected_by(&self, file: &str, role: Role<'_>) -> bool {
        let is_used = match role {
            Role::Library(name) => self.crates.contains(name),
            Role::Tests(path) => self.modules.contains(path),
            Role::Shared(folder) => matches(&self.path, folder),
            Role::PythonPackage => self.kind == Kind::Python,
            Role::Page => false,
            Role::Unknown => true,
        };
        let is_at = |path: &String, at: usize| file[at..].starts_with(path);
        let starts = || file.match_indices('/').map(|it| it.0 + 1).chain([0]);
        is_used || (self.named.iter()).any(|path| starts().any(|at| is_at(path, at)))
    }

    /// Whether the file has its tests, a helper that they import, or the code that they are about.
    pub(super) fn is_about(&self, file: &str, role: Role<'_>) -> bool {
        if let Kind::Crate { .. } = self.kind {
            return role == Role::Library(&self.name) || role == Role::Tests(&self.path);
        }
        let subject = SUBJECTS
            .iter()
            .find(|it| matches_any(&self.path, it.suites));
        let is_own = match role {
            Role::Tests(path) => path == self.path,
            Role::Shared(_) => self.modules.iter().any(|it| matches(file, it)),
            Role::Library(_) | Role::PythonPackage | Role::Page | Role::Unknown => false,
        };
        is_own || subject.is_some_and(|it| matches_any(file, it.code))
    }

    pub(super) fn is_in_step(&self, step: &str) -> bool {
        match step {
            "tests" | "test-names" => self.kind != Kind::Python,
            "doctests" => self.kind == Kind::Crate { has_doctests: true },
            "python" => self.kind == Kind::Python,
            _ => false,
        }
    }
}

#[derive(Debug)]
pub(super) struct Suites {
    pub(super) all: Vec<Suite>,
    /// The folders of the suites that are not crates.
    folders: Vec<String>,
}

impl Suites {
    pub(super) fn find() -> Result<Self> {
        let files = source_files()?.into_iter();
        let files: Vec<_> = files.map(|it| it.display().to_string()).collect();
        let workspace = Workspace::new(&metadata()?);
        let mut all = workspace.crate_suites(&files);
        let tests = test_index::tests_of(&root().join(E2E).join("main.rs"))?;
        let modules = tests.iter().filter_map(|it| it.split("::").next());
        let folder = Folder::read(E2E, &files);
        let suite = |name| folder.suite(Kind::EndToEnd, name, &workspace);
        all.extend(BTreeSet::from_iter(modules).into_iter().map(suite));
        let mut folders = python_folders()?;
        for path in &folders {
            let folder = Folder::read(path, &files);
            let is_test = |name: &&String| files.contains(&format!("{path}/{name}.py"));
            let names = folder.modules.keys().filter(|it| it.starts_with("test_"));
            let suite = |name: &String| folder.suite(Kind::Python, name, &workspace);
            all.extend(names.filter(is_test).map(suite));
        }
        folders.push(E2E.to_owned());
        Ok(Self { all, folders })
    }

    pub(super) fn role(&self, file: &str) -> Role<'_> {
        let holders = self.all.iter().filter(|it| matches(file, &it.path));
        let holder = holders.max_by_key(|it| it.path.len());
        if let Some(folder) = self.folders.iter().find(|it| matches(file, it)) {
            let holder = holder.filter(|it| matches(&it.path, folder));
            return holder.map_or(Role::Shared(folder), |it| Role::Tests(&it.path));
        }
        match holder {
            _ if matches(file, python::PACKAGE) => Role::PythonPackage,
            _ if matches_any(file, rules::BINARY_SOURCE) => Role::Library(BINARY),
            // It runs all the others.
            Some(suite) if suite.name == env!("CARGO_PKG_NAME") => Role::Unknown,
            Some(suite) => {
                let inner = file[suite.path.len()..].trim_start_matches('/');
                match matches_any(inner, NOT_LIBRARY) {
                    true => Role::Tests(&suite.path),
                    false => Role::Library(&suite.name),
                }
            }
            None if matches_any(file, rules::PAGES) => Role::Page,
            None => Role::Unknown,
        }
    }
}

/// The folders in which pytest looks for tests.
fn python_folders() -> Result<Vec<String>> {
    let (root, package) = (root().canonicalize()?, root().join(python::PACKAGE));
    let project: toml::Table = read(&package.join("pyproject.toml"))?.parse()?;
    let paths = project["tool"]["pytest"]["ini_options"]["testpaths"].as_array();
    let paths = paths.context("testpaths in pyproject.toml is not a list")?;
    let folder = |path: &str| {
        let path = package.join(path).canonicalize()?;
        Ok(path.strip_prefix(&root)?.display().to_string())
    };
    paths
        .iter()
        .filter_map(toml::Value::as_str)
        .map(folder)
        .collect()
}

/// `start`, and all that `next` leads to from there.
fn closure<'a, Next: IntoIterator<Item = &'a str>>(
    start: impl IntoIterator<Item = &'a str>,
    next: impl Fn(&str) -> Next,
) -> BTreeSet<&'a str> {
    let (mut found, mut pending) = (BTreeSet::new(), Vec::from_iter(start));
    while let Some(name) = pending.pop() {
        if found.insert(name) {
            pending.extend(next(name));
        }
    }
    found
}

struct Package {
    folder: String,
    has_doctests: bool,
    /// Those within the workspace.
    dependencies: Vec<String>,
    dev_dependencies: Vec<String>,
}

struct Workspace(BTreeMap<String, Package>);

impl Workspace {
    fn new(metadata: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let root = text(&metadata["workspace_root"]) + "/";
        let package = |package: &Value| {
            let dependencies = |is_dev| {
                let all = list(&package["dependencies"]).into_iter();
                let own =
                    all.filter(|it| it["path"].is_string() && (it["kind"] == "dev") == is_dev);
                own.map(|it| text(&it["name"])).collect()
            };
            let manifest = text(&package["manifest_path"]);
            let folder = manifest
                .strip_prefix(&root)
                .and_then(|it| it.strip_suffix("/Cargo.toml"));
            Package {
                // The package at the top has all the other folders too.
                folder: folder.unwrap_or("src").to_owned(),
                has_doctests: list(&package["targets"])
                    .iter()
                    .any(|it| it["doctest"] == true),
                dependencies: dependencies(false),
                dev_dependencies: dependencies(true),
            }
        };
        let packages = list(&metadata["packages"]).into_iter();
        Self(
            packages
                .map(|it| (text(&it["name"]), package(&it)))
                .collect(),
        )
    }

    /// A package, and the crates that its tests link through the dependencies that `is_used` accepts.
    fn linked(&self, name: &str, is_used: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let package = &self.0[name];
        let direct = package.dependencies.iter().chain(&package.dev_dependencies);
        let direct = direct.map(String::as_str).filter(|it| is_used(it));
        let all = closure(direct, |it| {
            self.0[it].dependencies.iter().map(String::as_str)
        });
        all.into_iter().chain([name]).map(str::to_owned).collect()
    }

    fn crate_suites(&self, files: &[String]) -> Vec<Suite> {
        let folder_of = |file: &str| {
            let folders = self.0.values().map(|it| &it.folder);
            folders
                .filter(|it| matches(file, it))
                .max_by_key(|it| it.len())
        };
        let suite = |(name, package): (&String, &Package)| {
            let source = files
                .iter()
                .filter(|it| it.ends_with(".rs") && it.starts_with(&package.folder));
            let source = source.filter(|it| folder_of(it) == Some(&package.folder));
            Suite {
                kind: Kind::Crate {
                    has_doctests: package.has_doctests,
                },
                name: name.clone(),
                path: package.folder.clone(),
                crates: self.linked(name, |_| true),
                modules: [package.folder.clone()].into(),
                named: paths_in(&text_of(source)),
            }
        };
        self.0.iter().map(suite).collect()
    }
}

/// A folder of tests that start the binary, and of their helpers.
struct Folder<'a> {
    path: &'a str,
    modules: BTreeMap<String, Mentions>,
}

impl<'a> Folder<'a> {
    fn read(path: &'a str, files: &[String]) -> Self {
        let mut modules: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
        for file in files.iter().filter(|it| matches(it, path)) {
            let name = file[path.len()..].split(['/', '.']).nth(1);
            modules
                .entry(name.unwrap_or_default())
                .or_default()
                .push(file);
        }
        let modules = modules.into_iter();
        let modules =
            modules.map(|(name, files)| (name.to_owned(), Mentions::of_module(files.into_iter())));
        Self {
            path,
            modules: modules.collect(),
        }
    }

    fn suite(&self, kind: Kind, name: &str, workspace: &Workspace) -> Suite {
        let is_own = |name: &&str| self.modules.contains_key(*name) && !FIXTURES.contains(name);
        let own = closure([name], |module| {
            let imports = self
                .modules
                .get(module)
                .into_iter()
                .flat_map(|it| &it.modules);
            imports.map(String::as_str).filter(is_own)
        });
        let mentions = |module: &&str| self.modules.get(*module);
        let named = own.iter().chain(FIXTURES).filter_map(mentions);
        let named: BTreeSet<_> = named.flat_map(|it| it.paths.clone()).collect();
        // The commands on a page could be any.
        let follows_pages = named.iter().any(|it| matches(it, "docs"));
        let harness = HARNESSES.iter().find(|it| it.folder == self.path);
        let is_used = |name: &str| {
            follows_pages
                || PARTS.iter().all(|it| it.name != name)
                || harness.is_none_or(|it| it.parts.contains(&name))
                || own
                    .iter()
                    .filter_map(mentions)
                    .any(|it| it.parts.contains(name))
        };
        let path = |module| format!("{}/{module}", self.path);
        Suite {
            kind,
            name: name.to_owned(),
            path: path(name),
            crates: workspace.linked(BINARY, is_used),
            modules: own.iter().copied().map(path).collect(),
            named,
        }
    }
}
