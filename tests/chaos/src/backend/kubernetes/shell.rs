//! A shell on a machine, which runs one script after another.
//!
//! A new `docker exec` for each script would take longer than the shortest faults last.

use anyhow::{Context, Result, bail};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};

/// A running `sh`. It ends when this value is dropped.
#[derive(Debug)]
pub(super) struct Shell {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Shell {
    /// Runs `ON_MACHINE MACHINE sh`.
    pub(super) fn start(on_machine: &str, machine: &str) -> Result<Self> {
        let mut words = on_machine.split_whitespace();
        let program = words.next().context("the option --on-machine is empty")?;
        let mut command = Command::new(program);
        // The shell has its own process group, because the removal of faults after Ctrl-C needs it.
        command.args(words).args([machine, "sh"]).process_group(0).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().with_context(|| format!("cannot run {program}"))?;
        let output = BufReader::new(process.stdout.take().context("the shell has no standard output")?);
        Ok(Self { process, output })
    }

    /// Runs a script and returns its output. Drop the shell after a cancelled call, which leaves unread output.
    pub(super) async fn run(&mut self, script: &str, arguments: &[&str]) -> Result<String> {
        let quoted = |word: &&str| format!("'{}'", word.replace('\'', r"'\''"));
        let words = [script, "sh"].iter().chain(arguments).map(quoted).collect::<Vec<_>>().join(" ");
        let run = format!("{{ errors=$(sh -c {words} 2>&1 >&3 3>&- </dev/null); }} 3>&1");
        let line = run + "; printf '\\0%s\\0%s\\0' $? \"$errors\"\n";
        self.process.stdin.as_mut().context("the shell has no standard input")?.write_all(line.as_bytes()).await?;

        let output = self.field().await?;
        let code = self.field().await?;
        let errors = self.field().await?;
        if code == "0" { Ok(output) } else { bail!("exit code {code}: {errors}") }
    }

    async fn field(&mut self) -> Result<String> {
        let mut bytes = Vec::new();
        self.output.read_until(0, &mut bytes).await?;
        if bytes.pop() != Some(0) {
            bail!("the shell has ended; --on-machine must pass on standard input, like `docker exec -i`");
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn scripts_keep_their_arguments_output_and_errors_apart() {
        let mut shell = Shell::start("env", "MACHINE=m1").unwrap();
        let text = "it's $HOME\n\"two\" lines\n";
        assert_eq!(shell.run("cat; echo noise >&2; printf %s \"$1\"", &[text]).await.unwrap(), text);
        assert_eq!(shell.run("echo full >&2; exit 7", &[]).await.unwrap_err().to_string(), "exit code 7: full");
        assert_eq!(shell.run("echo $MACHINE", &[]).await.unwrap(), "m1\n");
        assert!(Shell::start("true", "m1").unwrap().run("true", &[]).await.is_err());
    }
}
