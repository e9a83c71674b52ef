//! `test conformance`: runs the storage tests of Kubernetes' API server against `kvd`.
//!
//! `xtask/clients/install.sh` unpacks the Debian packages of Go and of the API server's source code. We then copy in
//! `test_server.go`, which makes the tests start `kvd` instead of an embedded etcd. The sources and test logs go
//! to `conformance/` under the target directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use crate::skips::Skips;
use crate::{command, parallel, workspace};

/// The Go packages to test under `pkg/storage`, each with the path suffix that selects its test files. Only one file of
/// `cacher` is selected, because the others use mocks instead of a server.
const SUITES: [(&str, &str); 2] = [("etcd3", "_test.go"), ("cacher", "/cacher_test.go")];
const TEST_TIMEOUT: &str = "10m";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    Skipped,
    Failed,
}

/// Runs the suite against the `kvd` in `bin_dir`.
pub(crate) fn run(bin_dir: &Path) -> Result<ExitCode> {
    let dir = workspace::target()?.join("conformance");
    let sources = Sources::install(&dir)?;
    println!("golang-k8s-apiserver-dev {}", read(&sources.0.join("version"))?.trim());
    let mut failed = Vec::new();
    let mut skips = Skips::default();
    for (package, suffix) in SUITES {
        let (binary, directory) =
            (dir.join(format!("{package}.test")), sources.package("storage").join(package));
        command::run(
            sources.go().current_dir(&directory).args(["test", "-c", "-vet=off", "-o"]).arg(&binary),
        )?;
        let names = tests_in(&directory, suffix)?;
        let outcomes = parallel::map(&names, parallel::cores(), |_, name| {
            let mut test = Command::new(&binary);
            test.current_dir(&directory).env("KVD", bin_dir.join("kvd"));
            run_test(test, name, &dir.join(format!("{package}-{name}.log")))
        });
        let outcomes = outcomes.into_iter().collect::<Result<Vec<_>>>()?;
        let count = |wanted| outcomes.iter().filter(|outcome| **outcome == wanted).count();
        let (passed, skipped) = (count(Outcome::Passed), count(Outcome::Skipped));
        println!("{package}: {passed} of {} tests passed, and {skipped} skipped themselves", names.len());
        for (name, _) in names.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == Outcome::Skipped) {
            skips.add(&format!("{package}-{name}"), "the Kubernetes test skipped itself; see its log");
        }
        let failures = names.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == Outcome::Failed);
        failed.extend(failures.map(|(name, _)| format!("{package}-{name}")));
    }
    print!("{skips}");
    ensure!(
        failed.is_empty(),
        "these tests failed (logs in {}): {}",
        command::display_path(&dir),
        failed.join(", ")
    );
    Ok(ExitCode::SUCCESS)
}

/// The directory into which the Go toolchain and the Kubernetes sources are unpacked.
struct Sources(PathBuf);

impl Sources {
    fn install(dir: &Path) -> Result<Self> {
        let scripts = workspace::root().join("xtask/clients");
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        command::run(Command::new(scripts.join("install.sh")).arg("kubernetes-source").current_dir(dir))?;
        let sources = Self(dir.join("kubernetes-source"));
        ensure!(
            sources.0.exists(),
            "cannot install the Kubernetes sources: see {}.log",
            command::display_path(&sources.0)
        );
        let server = sources.package("storage/etcd3/testserver").join("test_server.go");
        fs::copy(scripts.join("conformance/test_server.go"), &server)
            .with_context(|| format!("cannot write {}", server.display()))?;
        // Keep only the file that the tests need. The rest import most of client-go, which takes minutes to compile.
        for file in files_in(&sources.package("util/flowcontrol"), ".go")? {
            if !file.ends_with("apf_context.go") {
                fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
            }
        }
        Ok(sources)
    }

    fn package(&self, name: &str) -> PathBuf {
        self.0.join("usr/share/gocode/src/k8s.io/apiserver/pkg").join(name)
    }

    /// Creates a `go` command that builds offline from the unpacked sources.
    fn go(&self) -> Command {
        let mut go = Command::new(self.0.join("go/bin/go"));
        let directories = [("GOROOT", "go"), ("GOPATH", "usr/share/gocode"), ("GOCACHE", "go-cache")];
        go.envs(directories.map(|(name, directory)| (name, self.0.join(directory))));
        go.envs([("GO111MODULE", "off"), ("CGO_ENABLED", "0"), ("GOPROXY", "off"), ("GOTOOLCHAIN", "local")]);
        go
    }
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
}

fn files_in(directory: &Path, suffix: &str) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?;
    let paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    Ok(paths.into_iter().filter(|path| path.to_string_lossy().ends_with(suffix)).collect())
}

fn tests_in(directory: &Path, suffix: &str) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for file in files_in(directory, suffix)? {
        names.extend(read(&file)?.lines().filter_map(test_name).map(str::to_owned));
    }
    ensure!(
        !names.is_empty(),
        "{} has no tests in files matching *{suffix}: update this xtask command for the current Kubernetes source \
         layout",
        directory.display()
    );
    names.sort();
    Ok(names)
}

fn test_name(line: &str) -> Option<&str> {
    let (name, parameter) = line.strip_prefix("func ")?.split_once('(')?;
    (name.starts_with("Test") && parameter.contains("*testing.T)")).then_some(name)
}

/// Runs one test in its own process, because the tests change global feature gates.
fn run_test(mut test: Command, name: &str, log: &Path) -> Result<Outcome> {
    test.args(["-test.v", "-test.timeout", TEST_TIMEOUT, "-test.run", &format!("^{name}$")]);
    let output = test.output().with_context(|| format!("cannot start `{}`", command::shell_line(&test)))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    fs::write(log, &text).with_context(|| format!("cannot write {}", log.display()))?;
    Ok(if output.status.success() { parse_outcome(name, &text) } else { Outcome::Failed })
}

/// Parses the result from the output, because the test binary exits with 0 even if the test never ran.
fn parse_outcome(name: &str, output: &str) -> Outcome {
    let reports = |word: &str| output.lines().any(|line| line.starts_with(&format!("--- {word}: {name} (")));
    match (reports("PASS"), reports("SKIP")) {
        (true, _) => Outcome::Passed,
        (_, true) => Outcome::Skipped,
        _ => Outcome::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_ignores_subtests_and_other_tests() {
        assert_eq!(parse_outcome("TestA", "=== RUN TestA\n--- PASS: TestA (0.1s)\nPASS"), Outcome::Passed);
        assert_eq!(parse_outcome("TestA", "--- SKIP: TestA (0.1s)\nPASS"), Outcome::Skipped);
        for output in [
            "testing: warning: no tests to run\nPASS",
            "    --- PASS: TestA/b (0.1s)",
            "--- PASS: TestAB (1s)",
        ] {
            assert_eq!(parse_outcome("TestA", output), Outcome::Failed, "{output}");
        }
    }

    #[test]
    fn test_name_skips_helpers_and_test_main() {
        assert_eq!(test_name("func TestGet(t *testing.T) {"), Some("TestGet"));
        for line in
            ["func TestMain(m *testing.M) {", "func testSetup(t *testing.T) {", "// func TestA(t *testing.T)"]
        {
            assert_eq!(test_name(line), None, "{line}");
        }
    }
}
