// TestGeneratedJavaClient runs this program, which makes every call of the generated client.
// Its arguments are a node's URL, an operator's token, and either "omit" or "null", which says how
// the client sends a field that is not set.

import com.fasterxml.jackson.annotation.JsonInclude;
import com.fasterxml.jackson.core.JsonProcessingException;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.*;
import org.openapitools.client.model.*;

public class Calls {
  private final ApiClient client = new ApiClient();
  private final String key = UUID.randomUUID().toString();
  // An amount must not be null, so a client that sends nulls has to set it.
  private final Long defaultAmount;

  Calls(String url, String token, boolean sendsNulls) {
    client.updateBaseUri(url);
    client.setRequestInterceptor(request -> request.header("Authorization", "Bearer " + token));
    if (sendsNulls) {
      client.setObjectMapper(
          client.getObjectMapper().setSerializationInclusion(JsonInclude.Include.ALWAYS));
    }
    defaultAmount = sendsNulls ? 1L : null;
  }

  public static void main(String[] args) throws ApiException {
    var calls = new Calls(args[0], args[1], args[2].equals("null"));
    calls.callCluster();
    calls.callDecisions();
    calls.callReservations();
    calls.callPermits();
    calls.callRecords();
    calls.callAdjustments();
    calls.callPolicies();
  }

  void callCluster() throws ApiException {
    var cluster = new ClusterApi(client);
    want(true, List.of("leader", "follower").contains(cluster.getHealth().getState()));
    want(3, cluster.getStatus().getMembers().size());
  }

  void callDecisions() throws ApiException {
    var decisions = new DecisionsApi(client);
    var check = new CheckRequest().policy("api").key(key).cost(defaultAmount);
    want(4L, decisions.check(check, null).getRemaining());
    check.addAlsoItem(new Part().policy("units").key(key).cost(7L));
    want(2, decisions.check(check, key).getParts().size());
    new ProxiesApi(client).forwardAuth("api", "ip", "192.0.2.1");
    decisions.check(new CheckRequest().policy("api").key(key).cost(2L), null);
    want(1L, decisions.peek(new ChargedSubject().policy("api").key(key)).getRemaining());
    var debit = decisions.debit(new DebitRequest().policy("api").key(key).cost(2L), null);
    want("LIMIT", debit.getReason());
    want("LIMIT", readDenial(decisions, check).getReason());

    var batch = new ChecksRequest().sequence(key.replace("-", "")).number(1L).nonce(1L);
    batch.addChecksItem(new BatchedCheck().policy("units").key(key).cost(defaultAmount));
    // The generated client reads only the first line of the response, which may have no result.
    want(true, decisions.checkBatch(batch).getResults() != null);
    want("NOT_FOUND", decisions.undoBatchedCheck(batch).getOutcome());

    var unserved = new CheckRequest().policy("hourly").key(key).cost(defaultAmount);
    decisions.check(unserved.requestId(key), null);
    want("GIVEN_BACK", decisions.undoCheck(unserved).getOutcome());
  }

  // A denial has the status 429, for which the generated client throws an exception with the body.
  CheckResponse readDenial(DecisionsApi decisions, CheckRequest check) {
    try {
      throw new AssertionError("got " + decisions.check(check, null) + ", want a denial");
    } catch (ApiException denial) {
      want(429, denial.getCode());
      want(true, denial.getResponseHeaders().firstValue("RateLimit").isPresent());
      try {
        return client.getObjectMapper().readValue(denial.getResponseBody(), CheckResponse.class);
      } catch (JsonProcessingException error) {
        throw new AssertionError(error);
      }
    }
  }

  void callReservations() throws ApiException {
    var reservations = new ReservationsApi(client);
    var request = new ReserveRequest().policy("tokens").key(key).cost(100L);
    for (var costs : List.of(new SettleRequest().cost(5L), new SettleRequest().addCostsItem(5L))) {
      var id = reservations.reserve(request, null).getId();
      want(List.of(5L), reservations.settle(id, costs).getCosts());
    }
    reservations.reserve(request, null);
    var open = reservations.listReservations("tokens", key, null, null, null).getReservations();
    want(1, open.size());
    var cancel = new CancelRequest().id(open.get(0).getId());
    want(true, reservations.cancelReservation(cancel).getCanceled());
    var permit = new ReserveRequest().policy("llm-calls").key(key).cost(1L);
    var id = reservations.reserve(permit, null).getId();
    want(true, reservations.renewReservationPermits(id, new RenewPermitsRequest()).getAcquired());
    reservations.reserve(request.requestId(key), null);
    want("GIVEN_BACK", reservations.undoReservation(request).getOutcome());
  }

  void callPermits() throws ApiException {
    var permits = new PermitsAndLocksApi(client);
    var request = new AcquireRequest().policy("exports").key(key).permits(defaultAmount);
    request.ttlMs(30_000L);
    var id = permits.acquirePermits(request, null).getId();
    wantStatus(429, () -> permits.acquirePermits(request, null));
    want(true, permits.renewPermits(new RenewRequest().id(id)).getAcquired());
    permits.releasePermits(new ReleaseRequest().id(id));
    want(true, permits.acquirePermits(request, key).getAcquired());
    permits.withdrawAcquisition(new WithdrawRequest().policy("exports").idempotencyKey(key));
    want(true, permits.acquirePermits(request, null).getAcquired());
  }

  void callRecords() throws ApiException {
    var keys = new KeysApi(client);
    keys.setKey(new SetKeyRequest().policy("reports").key(key).plan("pro"), null);
    var exception = new KeyChange().policy("reports").key(key).limit(30L);
    var changed = keys.setKeys(new KeyBatch().addChangesItem(exception), null);
    want(30L, changed.getStatus().getLimit());
    var page = keys.listKeys("reports", key, null, null, null, null, null);
    want("pro", page.getKeys().get(0).getRecord().getPlan());

    // The client sends an empty list for only, which must not select the whole record.
    var unset = new UnsetKeyRequest().policy("reports").key(key);
    wantStatus(422, () -> keys.unsetKey(unset, null));
    var end = new KeyChange().policy("reports").key(key).unset(true);
    wantStatus(422, () -> keys.setKeys(new KeyBatch().addChangesItem(end), null));
    unset.addOnlyItem(UnsetKeyRequest.OnlyEnum.LIMIT);
    want(20L, keys.unsetKey(unset, null).getStatus().getLimit());
    changed = keys.setKeys(new KeyBatch().addChangesItem(end.all(true)), null);
    want(5L, changed.getStatus().getLimit());

    keys.blockKey(new BlockKeyRequest().policy("reports").key(key).forMs(3_600_000L), null);
    // The test's proxy replaces BLOCKED with a reason that the document does not have.
    want("ADDED_LATER", keys.getKey("reports", key, null, null).getReason());
    var unblocked = keys.unblockKey(new KeyRequest().policy("reports").key(key), null);
    want(true, unblocked.getStatus().getAllowed());
    want(false, keys.lookUpKey(key, null, null).getStatuses().isEmpty());
    want(true, keys.listDenials(key, null).getDenials() != null);
  }

  void callAdjustments() throws ApiException {
    var keys = new KeysApi(client);
    var topUp = new TopUpRequest().policy("units").key(key).amount(50L).reference("payment");
    want(50L, keys.topupKey(topUp, null).getAmount());
    want(1, keys.listTopups("units", key, null, null, null, null).getTopUps().size());
    var revoke = new RevokeTopUpRequest().policy("units").key(key).reference("payment");
    want(50L, keys.revokeTopup(revoke, null).getAmount());
    var refund = new RefundRequest().policy("units").key(key).amount(3L);
    refund.chargedAtMs(new RefundRequestChargedAtMs("now"));
    want(3L, keys.refundKey(refund, null).getAmount());
    var lastYear = System.currentTimeMillis() - 365 * 86_400_000L;
    refund.chargedAtMs(new RefundRequestChargedAtMs(lastYear));
    want(true, keys.refundKey(refund, null).getWindowEnded());
    want(0L, keys.releaseAssumed(new ReleaseAssumedRequest().policy("units")).getUnits());
    var reset = keys.resetKey(new ResetKeyRequest().policy("api").key(key), null);
    want(0L, reset.getStatus().getUsed());
    var pause = new PauseKeyRequest().policy("api").key(key).retryAfter("0");
    want(0L, keys.pauseKey(pause).getPausedUntilMs());
  }

  void callPolicies() throws ApiException {
    var policies = new PoliciesApi(client);
    var file = Map.of("version", 2, "policies", Map.of(key, Map.of("limit", 9, "period", "1h")));
    want(true, policies.applyPolicies(file, null, null, null, List.of(), null, null).getApplied());
    want(1, policies.listPolicies(key).getPolicies().size());
    want(true, policies.deletePolicy(key, null, null, null, List.of(key)).getApplied());
    wantStatus(404, () -> policies.listPolicies(key));
  }

  interface Call {
    void run() throws ApiException;
  }

  static void wantStatus(int status, Call call) {
    try {
      call.run();
      want(status, 200);
    } catch (ApiException e) {
      want(status, e.getCode());
    }
  }

  static void want(Object want, Object got) {
    if (!Objects.equals(want, got)) {
      throw new AssertionError("got " + got + ", want " + want);
    }
  }
}
