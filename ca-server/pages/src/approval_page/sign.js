"use strict";
// Asks the authenticator to sign the displayed request, and submits the assertion. The page has no session or storage.
const main = document.querySelector("main");
const button = document.querySelector("button");
const answer = document.getElementById("answer");

const decode = (text) =>
  Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (letter) => letter.charCodeAt(0));
const encode = (buffer) =>
  btoa(String.fromCharCode(...new Uint8Array(buffer))).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

const sign = (allowed) =>
  navigator.credentials.get({
    publicKey: {
      challenge: decode(main.dataset.challenge),
      rpId: main.dataset.host,
      allowCredentials: allowed,
      userVerification: "required",
    },
  });

const approve = async () => {
  const { id, response } = await sign([]);
  const sent = await fetch(location.pathname, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify({
      credential: id,
      authenticator_data: encode(response.authenticatorData),
      client_data: encode(response.clientDataJSON),
      signature: encode(response.signature),
    }),
  });
  answer.textContent = await sent.text();
  button.hidden = sent.ok;
};

// The command that opened the page listens for the result on a loopback port.
const register = async () => {
  const waiting = new URLSearchParams(location.hash.slice(1));
  const back = waiting.get("back") ?? "";
  if (!/^http:\/\/127\.0\.0\.1:[0-9]+\/callback$/.test(back)) {
    throw new Error("run `mintmark authenticator create` to open this page");
  }
  // COSE identifiers in order of preference: ES256, then RS256.
  const algorithms = "rsa" in main.dataset ? [-7, -257] : [-7];
  const created = await navigator.credentials.create({
    publicKey: {
      rp: { id: main.dataset.host, name: "Mintmark" },
      user: {
        id: new TextEncoder().encode(main.dataset.user),
        name: main.dataset.user,
        displayName: main.dataset.user,
      },
      challenge: decode(main.dataset.challenge),
      pubKeyCredParams: algorithms.map((alg) => ({ type: "public-key", alg })),
      authenticatorSelection: { residentKey: "required", userVerification: "required" },
    },
  });
  const { response } = await sign([{ type: "public-key", id: created.rawId }]);
  const parts = [
    created.rawId,
    created.response.getPublicKey(),
    response.authenticatorData,
    response.clientDataJSON,
    response.signature,
  ];
  const answered = new URLSearchParams({ state: waiting.get("state") ?? "", code: parts.map(encode).join(".") });
  location.replace(`${back}?${answered}`);
};

button.addEventListener("click", async () => {
  answer.textContent = "";
  try {
    await (main.dataset.user ? register() : approve());
  } catch (error) {
    answer.textContent = `Nothing was signed: ${error.message}`;
  }
});
