//! Login tests for the web console of `postroad console` and `postroad up`.

use harness::child::{Process, Signal};
use harness::http::{Request, Response};
use harness::wait::hang_timeout;
use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

/// Starts `postroad console`. Returns it, its address and the path of its login link.
pub fn start_console(env: &TestEnv) -> (Process, String, String) {
    let mut command = env.postroad_command(&["console", "--web-listen", "127.0.0.1:0"]);
    let (console, lines) = Process::start_with_output(&mut command).unwrap();
    let link = lines.next_after("Console: http://");
    let (address, login) = link.split_at(link.find('/').unwrap());
    (console, address.to_owned(), login.to_owned())
}

fn http_get(address: &str, path: &str, host: &str, cookie: &str) -> Response {
    let request = Request::new("GET", path).with("Host", host);
    request.with("Cookie", cookie).send(address).unwrap()
}

#[track_caller]
fn assert_http_status(response: &Response, status: u16) {
    assert_eq!(response.status, status, "{response:?}");
}

#[test]
fn the_printed_link_logs_one_browser_in() {
    let sink = SmtpServer::start();
    let env = TestEnv::new(sink.port());
    let up_address = format!("127.0.0.1:{}", free_port::free_port().unwrap());
    let _up = env.start(&["--web-listen", &up_address]).unwrap();
    assert_http_status(&http_get(&up_address, "/", &up_address, ""), 401);

    let (mut console, address, login) = start_console(&env);
    let (address, login) = (&*address, &*login);

    assert_http_status(&http_get(address, "/queue", address, ""), 401);
    let response = http_get(address, login, address, "");
    assert_http_status(&response, 303);
    let cookie = response.cookie().unwrap();
    let page = http_get(address, "/queue", address, cookie);
    assert_http_status(&page, 200);
    assert!(page.body.contains("<h1>Queue</h1>"), "{page:?}");
    assert_http_status(&http_get(address, "/queue", "other.example", cookie), 403);
    assert_http_status(&http_get(address, login, address, ""), 401);

    console.signal(Signal::INT).unwrap();
    assert!(console.wait(hang_timeout(), || true).unwrap().success());
}
