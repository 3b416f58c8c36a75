"""Signs in at an identity provider as a person does with a browser: fills in each form that it shows, with the password in
PASSWORD. Some providers accept any."""

import os
import re
import sys
from html import unescape
from http.cookiejar import CookieJar, DefaultCookiePolicy
from urllib.parse import urlencode, urljoin
from urllib.request import HTTPCookieProcessor, build_opener

address, name = sys.argv[1:]
# Browsers send cookies for encrypted connections to this machine over plain ones, too.
cookies = CookieJar(DefaultCookiePolicy(secure_protocols=("http", "https")))
browser = build_opener(HTTPCookieProcessor(cookies))
page = browser.open(address, timeout=20)
for _ in range(5):
    text = page.read().decode()
    form = re.search(r'<form[^>]* action="([^"]+)"', text)
    if not form:
        break
    fields = dict(re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)"', text))
    for field in ("login", "username"):
        if f'name="{field}"' in text:
            fields |= {field: name, "password": os.environ.get("PASSWORD", "any")}
    page = browser.open(urljoin(page.url, unescape(form[1])), urlencode(fields).encode(), timeout=20)
print(text)
