"""What the gateway must refuse, and what must hold when it dies."""

import contextlib
import itertools
import json
import os
import re
import socket
import subprocess

import pytest

from harness.basics import MIB, run, wait_for

from .site import User, connect, fails, request, start_site


@pytest.fixture
def site(sandbox):
    """Each test has its own: some kill the gateway, or use up its attempts to sign in."""
    site = start_site(sandbox)
    (site.top / "outside").mkdir()
    (site.top / "outside/secret").write_text("classified")
    return site


def test_an_identity_is_confined_in_every_protocol(site, admin):
    (site.top / "tenant/own").mkdir(parents=True)
    (site.top / "tenant/own/private").write_text("classified")
    (site.top / "tenant/own/private").chmod(0o600)
    (site.top / "tenant/own/link").symlink_to("../../outside")
    os.chown(site.top / "tenant/own", 1000, 1000)
    user = User(site, "tenant", "--path", "/tenant", "--user", "1000:1000")
    reader = User(site, "reader", "--read-only")
    assert [bucket["Name"] for bucket in user.s3.list_buckets()["Buckets"]] == ["own"]

    for _ in ("create", "replace"):
        user.s3.put_object(Bucket="own", Key="a/file", Body=b"mine")
    upload = {
        "Bucket": "own",
        "Key": "parts",
        "UploadId": user.s3.create_multipart_upload(Bucket="own", Key="parts")["UploadId"],
    }
    part = {"PartNumber": 1, "ETag": user.s3.upload_part(**upload, PartNumber=1, Body=b"mine")["ETag"]}
    user.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    assert (
        user.dav("GET", "/own/parts").data == user.api("GET", "content", path="/own/a/file").data == b"mine"
    )
    assert (site.top / "tenant/own/a/file").stat().st_uid == 1000
    assert "/tenant/own/a/file" in run("dfs", "audit", "--identity", "tenant").stdout
    for key, code in [
        ("../../outside/secret", "NoSuchKey"),
        ("link/secret", "NoSuchKey"),
        ("private", "AccessDenied"),
    ]:
        fails(code, user.s3.get_object, Bucket="own", Key=key)
        fails(code, user.s3.copy_object, Bucket="own", Key="copy", CopySource={"Bucket": "own", "Key": key})
    fails("NoSuchBucket", user.s3.list_objects_v2, Bucket="outside")
    fails("AccessDenied", user.s3.put_object, Bucket="own", Key="private", Body=b"x")
    fails("AccessDenied", reader.s3.put_object, Bucket="outside", Key="new")
    for path in [
        "/outside/secret",
        "/../outside/secret",
        "/%2e%2e/outside/secret",
        "/own/link/secret",
        "/own/private",
    ]:
        for response in (
            user.dav("GET", path),
            user.dav("COPY", path, Destination="/own/copy"),
            user.api("GET", "content", path=path),
        ):
            assert response.status in (400, 403, 404), (path, response.status)
    assert {user.api("GET", call).status for call in ("cluster", "identities", "audit")} == {403}
    assert user.api("POST", "access-key", name="admin").status == 403
    assert all(
        entry["name"].startswith("/own/")
        for entry in json.loads(user.api("GET", "trash", path="/").data)["entries"]
    )
    assert admin.api("POST", "quota", path="/tenant", bytes="1KiB").status == 200
    assert user.api("POST", "quota", path="/").status == 403
    fails("QuotaExceeded", user.s3.put_object, Bucket="own", Key="a/file", Body=bytes(2000))

    link = (
        os.environ["DFS_CONSOLE_URL"]
        + json.loads(user.api("POST", "share", path="/own/a/file", expires="1h").data)["url"]
    )
    assert request("GET", link).data == b"mine"
    assert request("GET", link.replace("a/file", "parts")).status == 401

    site.json("access", "revoke", "tenant")
    wait_for("the link has stopped working", lambda: request("GET", link).status == 401)
    fails("InvalidAccessKeyId", user.s3.list_buckets)
    assert user.dav("GET", "/own/parts").status == user.api("GET", "session").status == 401


def test_copies_and_moves_respect_permissions(site):
    top = site.top / "sticky"
    user = User(site, "member", "--user", "1000:1000")
    for name, owner, mode in [("", 0, 0o1777), ("closed", 0, 0o700), ("mine", 1000, 0o700)]:
        (top / name).mkdir()
        (top / name / "file").write_text(name)
        (top / name).chmod(mode)
        for path in (top / name, top / name / "file"):
            os.chown(path, owner, 50)

    (top / "mine/file").chmod(0o640)
    for method, source, to in itertools.product(["COPY", "MOVE"], ["closed", "file"], ["mine", "mine/file"]):
        if (method, source) != ("COPY", "file"):
            response = user.dav(method, f"/sticky/{source}", Destination=f"/sticky/{to}")
            assert response.status == 403, (method, source, to, response.data)
            assert response.data.startswith(b"Permission denied"), (method, source, to, response.data)
            assert (top / "mine/file").read_text() == "mine"
            assert os.listdir(top / "mine") == ["file"]
            assert len(os.listdir(top)) == 3
    assert user.dav("COPY", "/sticky/mine", Destination="/sticky/tree").status == 201

    user.s3.copy_object(Bucket="sticky", Key="object", CopySource="sticky/mine/file")
    upload = {
        "Bucket": "sticky",
        "Key": "parts",
        "UploadId": user.s3.create_multipart_upload(Bucket="sticky", Key="parts")["UploadId"],
    }
    etag = user.s3.upload_part_copy(**upload, PartNumber=1, CopySource="sticky/mine/file")["CopyPartResult"][
        "ETag"
    ]
    user.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert [(top / name).stat().st_mode & 0o77 for name in ("tree", "tree/file", "object", "parts")] == [
        0
    ] * 4


def test_a_signature_covers_its_request_and_pages_are_sandboxed(site, admin):
    url = admin.s3.generate_presigned_url("put_object", {"Bucket": "outside", "Key": "page.html"})
    assert request("PUT", url, b"", {"x-amz-copy-source": "/outside/secret"}).status == 403
    assert not (site.top / "outside/page.html").exists()
    assert request("PUT", url, b"<script>alert(1)</script>").status == 200
    assert (
        request("PUT", url.replace("page", "other"), b"").status
        == request("GET", url.partition("?")[0]).status
        == 403
    )
    fails("SignatureDoesNotMatch", admin.client(aws_secret_access_key="wrong").list_buckets)
    fails("InvalidRequest", admin.client(signature="s3").list_buckets)

    url = admin.s3.generate_presigned_url("get_object", {"Bucket": "outside", "Key": "page.html"})
    for response in (
        request("GET", url),
        admin.dav("GET", "/outside/page.html"),
        admin.api("GET", "content", path="/outside/page.html"),
    ):
        assert response.status == 200, response.headers
        assert response.headers["Content-Security-Policy"].startswith("sandbox;"), response.headers


def test_console_sessions_resist_forgery_and_guessing(site, admin):
    url = os.environ["DFS_CONSOLE_URL"]
    link = site.up().report["sign_in"]
    assert admin.api("GET", "session").status == 200
    assert ["Set-Cookie" in request("GET", link).headers for _ in ("first", "second")] == [True, False]
    for headers in ({}, {"X-DFS-Console": "1", "Sec-Fetch-Site": "same-site"}):
        assert (
            request("POST", url + "/api/delete", "path=/outside", {"Cookie": admin.cookie} | headers).status
            == 403
        )
    assert [
        admin.api(method, call).status
        for method, call in [("GET", "cluster"), ("POST", "sign-out"), ("GET", "cluster")]
    ] == [200, 200, 401]
    assert request("GET", url + "/", headers={"X-Long": "x" * 40_000}).status == 431

    wrong = f"access_key={admin.key}&secret_key=x"
    assert any(
        request("POST", url + "/api/sign-in", wrong, {"X-DFS-Console": "1"}).status == 429 for _ in range(200)
    )
    assert admin.dav("GET", "/outside/secret").status == 200


@pytest.mark.needs("openssl")
def test_a_second_gateway_serves_tls_expires_uploads_and_limits_connections(site, admin):
    certificate = site.work / "tls.pem"
    key = site.work / "tls.key"
    options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    options += " -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    run("openssl", *options.split(), "-out", certificate, "-keyout", key)
    settings = {
        "console": "off",
        "webdav": "off",
        "tls_certificate": certificate,
        "tls_key": key,
        "s3": "127.0.0.1",
    }
    settings |= {"upload_expiry": "1s", "connections": 8}
    environment = os.environ | {
        f"DFS_GATEWAY__{name.upper()}": str(value) for name, value in settings.items()
    }
    upload = admin.s3.create_multipart_upload(Bucket="outside", Key="abandoned")["UploadId"]
    admin.s3.upload_part(Bucket="outside", Key="abandoned", UploadId=upload, PartNumber=1, Body=b"x")
    assert (site.top / "outside/.dfs-uploads-0").exists()
    with contextlib.ExitStack() as stack:
        second = subprocess.Popen(
            ["dfs-gateway", "--config", site.config("gateway")], env=environment | {"RUST_LOG": "warn"}
        )
        stack.callback(second.wait, 60)
        stack.callback(second.terminate)
        wait_for("the upload has expired", lambda: not (site.top / "outside/.dfs-uploads-0").exists())
        admin.client("https://127.0.0.1:7301", verify=str(certificate)).put_object(
            Bucket="outside", Key="by-tls", Body=b"with a trailer"
        )
        assert admin.s3.get_object(Bucket="outside", Key="by-tls")["Body"].read() == b"with a trailer"
        sockets = [stack.enter_context(socket.create_connection(("127.0.0.1", 7301), 20)) for _ in range(12)]
        assert b" 503 " in sockets[-1].recv(100)


def received():
    metrics = request("GET", os.environ["DFS_METRICS_URLS"].split(",")[-1]).data
    return int(re.search(rb"^dfs_gateway_received_bytes_total (\d+)", metrics, re.MULTILINE)[1])


def test_a_killed_gateway_leaves_no_partial_upload(site, admin):
    admin.s3.put_object(Bucket="outside", Key="replaced", Body=b"old")
    before = sorted(os.listdir(site.top / "outside"))
    start = received()
    presigned = admin.s3.generate_presigned_url("put_object", {"Bucket": "outside", "Key": "secret"})
    with contextlib.ExitStack() as stack:
        for url, headers in [
            (presigned, {}),
            (os.environ["DFS_WEBDAV_URL"] + "/outside/secret", admin.basic),
        ]:
            connection = stack.enter_context(contextlib.closing(connect(url)))
            connection.request(
                "PUT", "/" + url.split("/", 3)[3], bytes(3 * MIB), headers | {"Content-Length": 4 * MIB}
            )
        wait_for("the gateway has most of both", lambda: received() >= start + 6 * MIB)
        admin.s3.put_object(Bucket="outside", Key="replaced", Body=b"answered")
        site.kill("gateway")

    site.up()
    assert [admin.dav("GET", f"/outside/{name}").data for name in ("secret", "replaced")] == [
        b"classified",
        b"answered",
    ]
    assert sorted(os.listdir(site.top / "outside")) == before
