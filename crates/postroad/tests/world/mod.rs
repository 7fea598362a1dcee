//! Test harness: a `postroad up` process in a temporary directory, and a mock next hop.

mod names;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use free_port::free_port;
use harness::wait::hang_timeout;

/// A mock SMTP server that accepts all mail and records each message's content, with dot-stuffing
/// removed.
pub struct MockSmtpServer {
    pub port: u16,
    messages: mpsc::Receiver<Vec<u8>>,
}

impl MockSmtpServer {
    pub fn start() -> MockSmtpServer {
        MockSmtpServer::with_listener(TcpListener::bind("127.0.0.1:0").unwrap())
    }

    pub fn with_listener(listener: TcpListener) -> MockSmtpServer {
        let port = listener.local_addr().unwrap().port();
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let sender = sender.clone();
                // Serve each connection on its own thread, so that a disconnect does not stop the
                // server.
                std::thread::spawn(move || serve_session(socket, &sender));
            }
        });
        MockSmtpServer { port, messages }
    }

    pub fn next_message(&self) -> Vec<u8> {
        self.messages
            .recv_timeout(hang_timeout())
            .expect("a message arrives")
    }

    pub fn is_silent_for(&self, time: Duration) -> bool {
        self.messages.recv_timeout(time).is_err()
    }
}

fn serve_session(socket: TcpStream, sender: &mpsc::Sender<Vec<u8>>) -> Option<()> {
    let mut out = socket.try_clone().ok()?;
    let mut lines = BufReader::new(socket);
    let mut write_reply = |text: &str| out.write_all(text.as_bytes()).ok();
    write_reply("220 sink.example\r\n")?;
    loop {
        match read_raw_line(&mut lines)?.to_ascii_uppercase().get(..4)? {
            b"DATA" => {
                write_reply("354 go on\r\n")?;
                let mut content = Vec::new();
                loop {
                    let line = read_raw_line(&mut lines)?;
                    match line.strip_prefix(b".") {
                        Some(b"\r\n") => break,
                        Some(rest) => content.extend_from_slice(rest),
                        None => content.extend_from_slice(&line),
                    }
                }
                sender.send(content).ok()?;
                write_reply("250 taken\r\n")?;
            }
            b"EHLO" => write_reply("250-sink.example\r\n250-8BITMIME\r\n250 PIPELINING\r\n")?,
            b"QUIT" => {
                write_reply("221 bye\r\n")?;
                return None;
            }
            _ => write_reply("250 ok\r\n")?,
        }
    }
}

fn read_raw_line(lines: &mut impl BufRead) -> Option<Vec<u8>> {
    let mut line = Vec::new();
    lines.read_until(b'\n', &mut line).ok()?;
    (!line.is_empty()).then_some(line)
}

/// A test environment for `postroad up`: a temporary data directory, resource directory and ports,
/// which persist across restarts.
pub struct TestEnv {
    pub dir: tempfile::TempDir,
    /// Extra environment variables for `start_relay`.
    pub env: Vec<(&'static str, PathBuf)>,
    smtp_port: u16,
    admin_port: u16,
}

impl TestEnv {
    /// Creates an environment that routes mail for example.com to `target_port` on loopback.
    pub fn new(target_port: u16) -> TestEnv {
        let dir = tempfile::tempdir().unwrap();
        let resources = dir.path().join("resources");
        std::fs::create_dir(&resources).unwrap();
        let domain = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d}}\n\
             spec: {{domain: example.com, inbound: {{targets: [{{host: 127.0.0.1, port: {target_port}}}]}}}}\n"
        );
        std::fs::write(resources.join("domain.yaml"), domain).unwrap();
        let (smtp, http) = (free_port().unwrap(), free_port().unwrap());
        TestEnv {
            dir,
            env: Vec::new(),
            smtp_port: smtp,
            admin_port: http,
        }
    }

    /// Returns the relay's SMTP address.
    pub fn smtp_address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.smtp_port))
    }

    /// Writes the resource file `name`.yaml.
    pub fn write_resource_file(&self, name: &str, resources: &str) {
        let file = self.dir.path().join(format!("resources/{name}.yaml"));
        std::fs::write(file, resources).unwrap();
    }

    /// Returns the resource directory passed to `-f`.
    pub fn resource_dir(&self) -> PathBuf {
        self.dir.path().join("resources")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the log output of all `start_relay` processes so far.
    pub fn read_log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// Starts `start_relay` with the resource directory and waits until it accepts mail.
    pub fn start_relay(&self, extra_args: &[&str]) -> RelayProcess {
        let resources = self.resource_dir();
        self.spawn_relay(&[&["-f", resources.to_str().unwrap()], extra_args].concat())
    }

    /// Starts `start_relay` without `-f`, so it uses the config stored in its queue.
    pub fn start_relay_without_files(&self) -> RelayProcess {
        self.spawn_relay(&[])
    }

    fn spawn_relay(&self, extra_args: &[&str]) -> RelayProcess {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .unwrap();
        let name: &[&str] = if extra_args.contains(&"--hostname") {
            &[]
        } else {
            &["--hostname", "relay.example"]
        };
        let mut child = Command::new(env!("CARGO_BIN_EXE_postroad"))
            .arg("up")
            .args(name)
            .arg("--data")
            .arg(self.data_dir())
            .args(["--listen", &format!("127.0.0.1:{}", self.smtp_port)])
            .args(["--admin-listen", &format!("127.0.0.1:{}", self.admin_port)])
            .args(["--segment-bytes", "4MiB"])
            .args(extra_args)
            // Simulate the container image, which has no CA certificates.
            .env("SSL_CERT_FILE", "/nowhere")
            .env("SSL_CERT_DIR", "/nowhere")
            .env(
                "POSTROAD_RESOLVER",
                names::MOCK_NAME_SERVER_ADDRESS.to_string(),
            )
            .env("POSTROAD_LOG", "warn")
            .env("NO_COLOR", "1")
            .envs(self.env.clone())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut first = String::new();
        let stdout = child.stdout.take().unwrap();
        let up = RelayProcess(child);
        BufReader::new(stdout).read_line(&mut first).unwrap();
        let log = self.read_log();
        assert!(first.starts_with("postroad accepts "), "{first:?}\n{log}");
        up
    }

    /// Runs an admin command against this data directory.
    pub fn run_postroad(&self, arguments: &[&str]) -> Output {
        self.postroad_command(arguments).output().unwrap()
    }

    /// Builds an admin command for this data directory.
    pub fn postroad_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_postroad"));
        command
            .args(arguments)
            .env("POSTROAD_DATA", self.data_dir())
            .stdin(Stdio::null());
        command
    }

    /// Sends a message, which must be accepted.
    pub fn send_message(&self, message: &[u8]) {
        let mut child = Command::new(env!("CARGO_BIN_EXE_postroad"))
            .args(["send", "--stdin", "--from", "a@elsewhere.example"])
            .args(["--to", "b@example.com", "--hostname", "client.example"])
            .args(["--server", &format!("127.0.0.1:{}", self.smtp_port)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(message).unwrap();
        let out = child.wait_with_output().unwrap();
        let stdout = String::from_utf8_lossy(&out.stdout);
        assert!(out.status.success(), "{stdout}");
        assert!(stdout.contains("250 2.0.0"), "{stdout}");
    }

    /// Sends an HTTP GET to the admin port and returns the response with its headers.
    pub fn http_get(&self, path: &str) -> String {
        let mut socket = TcpStream::connect(("127.0.0.1", self.admin_port)).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        answer
    }
}

/// A running `postroad up` process, which is killed on drop.
pub struct RelayProcess(Child);

impl RelayProcess {
    pub fn process_id(&self) -> u32 {
        self.0.id()
    }

    /// Sends SIGTERM and returns the exit status.
    pub fn stop(mut self) -> ExitStatus {
        let pid = rustix::process::Pid::from_child(&self.0);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        let until = Instant::now() + hang_timeout();
        loop {
            if let Some(status) = self.0.try_wait().unwrap() {
                return status;
            }
            assert!(Instant::now() < until, "it does not end");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for RelayProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the content without the trace header fields that the relay prepended.
pub fn strip_trace_headers(content: &[u8], first_header: &str) -> Vec<u8> {
    let start = content
        .windows(first_header.len())
        .position(|window| window == first_header.as_bytes())
        .expect("the message's own header is there");
    let trace = String::from_utf8_lossy(&content[..start]);
    let results = "Authentication-Results: relay.example;";
    assert!(trace.starts_with(results), "{trace}");
    let received = "\r\nReceived: from client.example";
    assert!(trace.contains(received), "{trace}");
    content[start..].to_vec()
}
