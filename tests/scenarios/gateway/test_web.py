"""What web applications need of S3, and the gateway behind a proxy."""

import os
import ssl
import urllib.parse

import pytest

from harness.basics import MIB, run, wait_for

from .site import Bucket, User, fails, further_gateway, request, start_site


def test_a_host_name_selects_its_bucket_or_is_refused(site, admin, bucket):
    other = Bucket(admin)

    def put(domain, url=None, name=bucket.name):
        return admin.signed("PUT", f"/{other.name}/key", b"new", {"Host": f"{name}.{domain}"}, url).status

    assert put("s3.test") == 400
    with further_gateway(site, s3_domains="s3.test") as url:
        assert [put("s3.test", url), put("s3.test", url, "absent"), put("other.test", url, "absent")] == [200, 404, 400]
    assert (bucket.names(), other.names()) == ([f"{other.name}/key"], [])


@pytest.mark.parametrize("signature", ["s3", "s3v4"])
def test_a_link_allows_only_its_own_request(admin, bucket, signature):
    def link(call, **more):
        return admin.client(signature=signature).generate_presigned_url(call, {"Bucket": bucket.name, "Key": "a b"}, **more)

    assert request("PUT", link("put_object"), iter([b"in ", bytes(2 * MIB)])).status == 200
    for method, url, headers in [
        ("PUT", link("put_object"), {"x-amz-acl": "public-read"}),
        ("PUT", link("put_object") + "&x-amz-acl=public-read", {}),
        ("PUT", link("put_object") + "&legal-hold", {}),
        ("DELETE", link("get_object"), {}),
        ("GET", link("get_object", ExpiresIn=-5), {}),
    ]:
        assert request(method, url, headers=headers).status in (400, 403), url
    assert request("GET", link("get_object")).data == b"in " + bytes(2 * MIB)


def test_a_link_of_version_2_cannot_hide_a_parameter_or_a_form(admin, bucket):
    old = bucket.versioned().write("key", b"old")
    bucket.write("key", b"new")
    arguments = {"Bucket": bucket.name, "Key": "key", "VersionId": old, "ResponseContentType": "x"}
    link = admin.client(signature="s3").generate_presigned_url("get_object", arguments)
    assert request("GET", link).data == b"old"

    hidden = link.replace(f"versionId={old}&", "").replace("type=x", f"type=x%26versionId%3D{old}")
    assert request("GET", hidden).status == 403
    form = link.replace("/key", "") + "&content-type=multipart/form-data%3Bboundary%3Db"
    assert b"in its fields" in request("POST", form, b"--b--").data


@pytest.mark.parametrize("signature", ["s3", "s3v4"])
def test_a_form_uploads_within_its_policy(admin, bucket, signature):
    conditions = [["content-length-range", 2, 10]]
    form = admin.client(signature=signature).generate_presigned_post(bucket.name, "in/${filename}", Conditions=conditions)

    def post(data, file_name="a.txt", **changed):
        fields = [(f'name="{name}"', value) for name, value in (form["fields"] | changed).items()]
        fields.append((f'name="file"; filename="{file_name}"', data))
        body = "".join(f"--b\r\nContent-Disposition: form-data; {head}\r\n\r\n{value}\r\n" for head, value in fields)
        return request("POST", form["url"], body + "--b--\r\n", {"Content-Type": "multipart/form-data; boundary=b"})

    for code, response in [
        (b"EntityTooSmall", post("x")),
        (b"EntityTooLarge", post("x" * 11)),
        (b"AccessDenied", post("data", key="out")),
        (b"AccessDenied", post("data", acl="public-read")),
        (b"AccessDenied", post("data", policy="e30=")),
        (b"exceed 64 KiB", post("data", "n" * 1000, key="${filename}" * 1000)),
    ]:
        assert code in response.data
    assert bucket.names() == []
    assert post("data").status == 204
    assert bucket.read("in/a.txt") == b"data"


def test_cors_rules_admit_their_origins(admin, bucket):
    rule = {"AllowedOrigins": ["https://*.app.test"], "AllowedMethods": ["PUT"], "ExposeHeaders": ["ETag"]}
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [rule]})
    link = admin.s3.generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "key"})
    page = "https://www.app.test"

    for origin, method, status in [(page, "PUT", 200), (page, "DELETE", 403), ("https://other.test", "PUT", 403)]:
        assert request("OPTIONS", link, None, {"Origin": origin, "Access-Control-Request-Method": method}).status == status
    headers = request("PUT", link, b"x", {"Origin": page}).headers
    assert (headers["Access-Control-Allow-Origin"], headers["Access-Control-Expose-Headers"]) == (page, "ETag")


def test_the_attributes_of_an_object_have_its_parts(bucket):
    etag = bucket.complete_multipart_upload(**bucket.begin_upload("key"))["ETag"]
    found = bucket.get_object_attributes(Key="key", ObjectAttributes=["ETag", "ObjectSize", "ObjectParts"])
    assert (found["ETag"], found["ObjectSize"], found["ObjectParts"]["TotalPartsCount"]) == (etag.strip('"'), 4, 1)


def test_only_a_trusted_proxy_makes_a_cookie_secure(site, admin):
    def cookie(url):
        headers = {"X-DFS-Console": "1", "X-Forwarded-Proto": "https"}
        return request("POST", url + "/api/sign-in", urllib.parse.urlencode(admin.keys), headers).headers["Set-Cookie"]

    assert "Secure" not in cookie(os.environ["DFS_CONSOLE_URL"])
    with further_gateway(site, 7400, trusted_proxies="127.0.0.1"):
        assert "Secure" in cookie("http://127.0.0.1:7401")


def test_failures_from_its_address_do_not_stop_a_valid_key(site, ann):
    with further_gateway(site) as url:
        link = ann.client(url, aws_access_key_id="unknown").generate_presigned_url("list_buckets")
        assert any(request("GET", link).status == 503 for _ in range(500))
        assert ann.signed("GET", "/", url=url).status == 200


@pytest.mark.needs("openssl")
def test_a_new_certificate_is_served_without_a_restart(site):
    certificate = site.work / "tls.pem"
    key = site.work / "tls.key"

    def issue():
        options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test"
        run("openssl", *options.split(), "-out", certificate, "-keyout", key)
        return certificate.read_text()

    def served():
        return ssl.get_server_certificate(("127.0.0.1", 7400), timeout=60)

    first = issue()
    with further_gateway(site, 7400, tls_certificate=certificate, tls_key=key):
        key.write_text("half written")
        wait_for("the gateway warns", lambda: "stays in use" in site.log("gateway-7400"))
        assert served() == first

        second = issue()
        wait_for("the new certificate is served", lambda: served() == second)


def test_an_encrypted_cluster_confirms_server_side_encryption(sandbox):
    site = start_site(sandbox, options=["--encrypt"])
    bucket = Bucket(User(site, "admin"))
    bucket.write("key", b"plain text" * 100, ServerSideEncryption="AES256")
    assert bucket.head_object(Key="key")["ServerSideEncryption"] == "AES256"
    assert run("grep", "-rq", "plain text", site.home / "data", check=False).returncode == 1
    fails("NotImplemented", bucket.write, key="key", ServerSideEncryption="aws:kms")

    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
    bucket.put_bucket_encryption(ServerSideEncryptionConfiguration={"Rules": [rule]})
    rule["BlockedEncryptionTypes"] = {"EncryptionType": ["SSE-C"]}
    fails("NotImplemented", bucket.put_bucket_encryption, ServerSideEncryptionConfiguration={"Rules": [rule]})
