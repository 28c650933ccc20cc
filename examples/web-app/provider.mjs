// An OpenID Connect provider for trying the page: node provider.mjs [TOKEN_SECONDS]
// It accepts any password, so use it only on your own machine. Each start creates a new key, and forgets all logins.
import { generateKeyPairSync } from "node:crypto";
import Provider from "oidc-provider";

const ISSUER = new URL("http://127.0.0.1:9000");
const PAGE = new URL("http://127.0.0.1:8000");
const TOKEN_SECONDS = Number(process.argv[2] ?? 60);
const DEVICES = new Map([
  ["anna", ["acme-pump", "acme-valve"]],
  ["ben", ["bolt-pump"]],
]);

const claimsOf = (name) => ({ devices: DEVICES.get(name) ?? [] });
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });

const provider = new Provider(ISSUER.origin, {
  jwks: { keys: [privateKey.export({ format: "jwk" })] },
  clients: [
    {
      client_id: "web-app",
      token_endpoint_auth_method: "none", // a page can keep no secret, so the provider requires PKCE
      grant_types: ["authorization_code", "refresh_token"],
      redirect_uris: [PAGE.href],
    },
  ],
  clientBasedCORS: (_, origin) => origin === PAGE.origin,
  issueRefreshToken: () => true,

  // The page reads `devices` from the ID token.
  claims: { openid: ["sub", "devices"] },
  findAccount: (_, name) => ({ accountId: name, claims: () => ({ sub: name, ...claimsOf(name) }) }),

  // The broker reads `devices` from the access token, which must be a JWT for the audience `highway`.
  extraTokenClaims: (_, token) => claimsOf(token.accountId),
  features: {
    resourceIndicators: {
      defaultResource: () => "urn:highway",
      useGrantedResource: () => true,
      getResourceServerInfo: () => ({
        scope: "",
        audience: "highway",
        accessTokenFormat: "jwt",
        accessTokenTTL: TOKEN_SECONDS,
      }),
    },
  },
});

provider.listen(ISSUER.port, ISSUER.hostname, () => console.log(`ready at ${ISSUER.origin}`));
