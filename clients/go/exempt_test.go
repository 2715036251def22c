package fulcrum_test

import (
	"testing"

	"fulcrum.example/fulcrum"
	"fulcrum.example/fulcrum/fulcrumtest"
)

func TestExemptUsesTheAddressForTheSetUpOnlyUnderTry(t *testing.T) {
	closed := must(fulcrum.New(fulcrum.Config{}))
	check(closed.Close())
	var used *fulcrum.Client
	seed := func(setup *fulcrum.Client) error {
		used = setup
		return errOf(plain(setup).Put(ctx, "exempt", "seed"))
	}
	equal(t, fails(t, fulcrumtest.Exempt(closed, seed), fulcrum.ErrInvalid).Code, "CLOSED")

	t.Setenv("FULCRUM_TRY_SETUP", router)
	check(fulcrumtest.Exempt(closed, seed))
	equal(t, must(plain(db).Get(ctx, "exempt")).Value, "seed")
	equal(t, fails(t, errOf(plain(used).Get(ctx, "exempt")), fulcrum.ErrInvalid).Code, "CLOSED")
}
