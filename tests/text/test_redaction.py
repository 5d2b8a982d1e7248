"""Secrets are recognized by their shape, or in seeds by their name. Ordinary values stay."""

import base64
import json
import random

import pytest

from serfmp.text.redaction import find_by_shape, find_in_seed, redact


@pytest.mark.parametrize("size", [16, 32])
@pytest.mark.parametrize("form", ["{}", "-encrypt={}", '["{}"]', "-rpc-auth:{} x", "{}\n"])
def test_every_key_is_found(size, form):
    for seed in range(200):
        key = base64.b64encode(random.Random(seed).randbytes(size)).decode()
        assert find_by_shape(form.format(key)) == {key}


@pytest.mark.parametrize("quote", [str, repr, json.dumps, lambda text: " ".join(text.split())])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\\n"])
@pytest.mark.parametrize("footer", ["-----END EC PRIVATE KEY-----", ""])
def test_a_private_key_is_removed_however_it_is_quoted(quote, end, footer):
    lines = [base64.b64encode(random.Random(seed).randbytes(48)).decode() for seed in range(3)]
    pem = end.join(["-----BEGIN EC PRIVATE KEY-----", *lines, footer])
    shown = redact(f"open {quote(pem)}: no such file", find_by_shape(pem))
    assert shown.endswith(": no such file")
    assert not any(line[5:15] in shown for line in lines)


@pytest.mark.parametrize(
    "text",
    [
        "/var/lib/serfmp/keyrings/keyring",
        "$CREDENTIALS_DIRECTORY/token",
        "author=platform-team",
        "app:v1.20.3@sha256:abc",
        "srv:_serf._tcp.example.com@127.0.0.1:53",
        "http://127.0.0.1:80/@name",
        "exec:discover provider=aws tag_key=cluster tag_value=web",
        "exec:cloud --token-file /run/token --credentials=/etc/cloud.json --auth-url=https://id --token=$TOKEN",
    ],
)
def test_an_ordinary_value_is_no_secret(text):
    assert find_in_seed(text) == set()


@pytest.mark.parametrize(
    "form",
    [
        "provider=aws secret_access_key={} region=eu",
        "provider=os password='{}'",
        "exec:API_TOKEN={} cloud",
        'exec:cloud --api-key "{}" list',
        "exec:curl -H 'Authorization: Bearer {}' http://inventory",
        "exec:curl -H 'X-Consul-Token: {}' http://inventory",
        "exec:curl 'http://inventory/?token={}&role=web'",
        "exec:curl https://user:{}@inventory/",
    ],
)
def test_a_credential_in_a_seed_is_found(form):
    assert find_in_seed(form.format("open/Sesame1")) == {"open/Sesame1"}


def test_a_secret_that_is_a_word_is_removed_only_as_a_value():
    assert redact("Invalid token: 'token'", ["token", ""]) == "Invalid token: '(secret)'"


def test_a_login_is_told_from_a_port_and_a_query_string():
    assert find_in_seed("curl -u admin:hunter2 https://inventory.example:8443?user=ann@example.com") == {"hunter2"}
