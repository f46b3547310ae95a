"""Headless Firefox for the tests of the dashboard. It can reach only this machine."""

import os
import shutil
import socket
from contextlib import contextmanager

import pytest

from tests.support.frontends.web import PUBLIC_HOST, local_selenium

# geckodriver's own profile already disables updates, telemetry and the detection of captive portals.
PREFERENCES = {
    "browser.download.folderList": 2,  # browser.download.dir
    "browser.download.alwaysOpenPanel": False,
    "browser.download.force_save_internally_handled_attachments": True,  # or a downloaded PDF opens in a new tab
    "network.dns.localDomains": PUBLIC_HOST,
    "network.proxy.type": 1,  # manual
    "network.proxy.socks": "127.0.0.1",
    "network.proxy.socks5_remote_dns": True,
    "network.proxy.no_proxies_on": PUBLIC_HOST,
    "network.proxy.allow_bypass": False,
    "network.proxy.failover_direct": False,
    "network.trr.mode": 5,  # no DNS over HTTPS
}


@contextmanager
def firefox(directory):
    """Yield a Selenium driver that saves downloads in `directory`/downloads.

    Requests for other hosts, such as those of Firefox's own services, go to a proxy port that refuses connections.
    """
    program = shutil.which("firefox-esr") or shutil.which("firefox")
    driver = shutil.which("geckodriver")
    if not (program and driver):
        pytest.skip("needs Firefox and geckodriver on PATH; on Debian: apt install firefox-esr, and `make programs`")
    from selenium import webdriver

    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        options = webdriver.FirefoxOptions()
        options.binary_location = program
        options.accept_insecure_certs = True  # the tests create their own certificates
        for argument in ("--headless", "--width=1280", "--height=900"):
            options.add_argument(argument)
        for name, value in PREFERENCES.items():
            options.set_preference(name, value)
        options.set_preference("network.proxy.socks_port", refusing.getsockname()[1])
        options.set_preference("browser.download.dir", str(directory / "downloads"))
        with local_selenium():
            environ = {**os.environ, "HOME": str(directory)}
            service = webdriver.FirefoxService(driver, service_args=["--profile-root", str(directory)], env=environ)
            service.send_remote_shutdown_command = lambda: None  # geckodriver refuses it, and Selenium leaks the reply
            browser = webdriver.Firefox(options, service)
        try:
            yield browser
        finally:
            browser.quit()
